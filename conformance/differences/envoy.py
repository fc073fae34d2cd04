"""Summarizes a proxy's resources: where it listens, where traffic goes and which callers are allowed.

Certificates and statistics are ignored. RBAC rules are compared by their verdicts on sample calls, not by their form.
Consul's aggregate failover clusters are treated as equivalent to pyconsul's priorities, and an exposed path's cluster
is identified by its endpoint. A terminating gateway's service without endpoints is treated as absent.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from conformance.differences import envoy_sites, tokens
from conformance.differences.families import SERVICES
from conformance.differences.messages import ROOT, Json
from pyconsul_agent.wire import xds

HTTP_RBAC = "envoy.filters.http.rbac"
CALLS = [(source, path) for source in (*SERVICES, "other") for path in ("/a", "/b")]


class Call(NamedTuple):
    """The name in a caller's certificate, its `x-forwarded-client-cert`, and its path."""

    identity: str
    header: str
    path: str


def summary(held: dict[str, dict[str, Json]]) -> Json:
    """Summarize the listeners with their routes and the clusters with their endpoints, keyed by name."""
    endpoints, routes = held.get(xds.ENDPOINTS, {}), held.get(xds.ROUTES, {})
    clusters = {
        name: _cluster(resource, endpoints.get(name, {})) for name, resource in held.get(xds.CLUSTERS, {}).items()
    }
    listeners = {name: _listener(resource, routes) for name, resource in held.get(xds.LISTENERS, {}).items()}
    for name, resource in held.get(xds.CLUSTERS, {}).items():
        if members := _aggregate_members(resource):
            clusters[name] = _merge_by_priority([clusters.pop(member) for member in members]) | {"Name": name}
    for resource in held.get(xds.LISTENERS, {}).values():
        if envoy_sites.is_mesh_gateway(resource):
            names = envoy_sites.gateway_routes(resource, clusters, lambda chain: _chain(chain, routes))
            return {"Address": _format_address(resource["address"]), "ServerNames": names}
    for name, listener in listeners.items():
        for chain in list(listener["Chains"]):
            if chain["Names"] and chain["Names"][0] in clusters and not clusters[chain["Names"][0]]["Endpoints"]:
                listener["Chains"].remove(chain)
                del clusters[chain["Names"][0]]
        if name.startswith("exposed_path_"):
            for route in listener["Chains"][0]["Hosts"][0]["Routes"]:
                route["Cluster"] = _get_nested(clusters, route["Cluster"], "Endpoints")
    return {
        "Listeners": listeners,
        "Clusters": {name: resource for name, resource in clusters.items() if not name.startswith("exposed_cluster_")},
    }


def _aggregate_members(cluster: Json) -> list[str]:
    """Return the clusters of an aggregate cluster."""
    return _get_nested(cluster, "cluster_type", "typed_config", "clusters") or []


def _merge_by_priority(members: list[Json]) -> Json:
    endpoints = [
        endpoint | {"Priority": priority} for priority, member in enumerate(members) for endpoint in member["Endpoints"]
    ]
    return members[0] | {"Endpoints": sorted(endpoints, key=json.dumps)}


def _get_nested(document: Any, *names: str) -> Any:
    for name in names:
        document = (document or {}).get(name)
    return document


def _format_address(address: Json) -> str:
    return _get_nested(address, "pipe", "path") or ":".join(
        str(_get_nested(address, "socket_address", name)) for name in ("address", "port_value")
    )


def _cluster(cluster: Json, assignment: Json) -> Json:
    endpoints = [
        {
            "Address": _format_address(entry["endpoint"]["address"]),
            "Priority": group.get("priority", 0),
            "Healthy": entry.get("health_status") != "UNHEALTHY",
            "Weight": entry.get("load_balancing_weight", 1),
        }
        for group in cluster.get("load_assignment", assignment).get("endpoints", ())
        for entry in group.get("lb_endpoints", ())
    ]
    return {
        "Name": cluster["name"],
        "Endpoints": sorted(endpoints, key=json.dumps),
        "Balancer": cluster.get("lb_policy"),
        "Timeout": cluster.get("connect_timeout"),
        "Limits": [entry for entry in _get_nested(cluster, "circuit_breakers", "thresholds") or () if entry],
        "SNI": _get_nested(cluster, "transport_socket", "typed_config", "sni"),
    }


def _listener(listener: Json, routes: dict[str, Json]) -> Json:
    """Summarize a listener.

    A transparent proxy's chains are keyed by their match, so a missing chain does not shift the others.
    """
    distinct = _distinct_chains(listener)
    chains = [_chain(chain, routes) for chain in distinct if not _dialed_destination(chain)]
    dialed_chains = {
        _dialed_destination(chain): _chain(chain, routes) for chain in distinct if _dialed_destination(chain)
    }
    if default := listener.get("default_filter_chain"):
        dialed_chains["other"] = _chain(default, routes)
    fields = {
        "Address": _format_address(listener["address"]),
        "Chains": sorted(chains, key=lambda chain_summary: chain_summary["Names"]),
    }
    return fields | ({"Dialed": dialed_chains} if dialed_chains else {})


def _dialed_destination(chain: Json) -> str:
    """Return the addresses, or the port with its server names, that a chain of a transparent proxy matches."""
    match = chain.get("filter_chain_match", {})
    parts = sorted(prefix_range["address_prefix"] for prefix_range in match.get("prefix_ranges", ()))
    if "destination_port" in match:
        parts += [*match.get("server_names", ()), f"port {match['destination_port']}"]
    return " ".join(parts)


def _distinct_chains(listener: Json) -> list[Json]:
    """Return the chains, omitting pyconsul's copies for destination ports and the chain that blocks 127.0.0.1."""
    chains = listener.get("filter_chains", [])

    def is_ours_only(chain: Json) -> bool:
        match = chain.get("filter_chain_match", {})
        if "prefix_ranges" not in match:
            return False
        original = chain | {"filter_chain_match": {"prefix_ranges": match["prefix_ranges"]}}
        return not chain.get("filters") or (original != chain and original in chains)

    return [filter_chain for filter_chain in chains if not is_ours_only(filter_chain)]


def _chain(chain: Json, routes: dict[str, Json]) -> Json:
    filters = [network_filter.get("typed_config") or {} for network_filter in chain.get("filters", ())]
    last = filters[-1] if filters else {}
    name = _get_nested(last, "rds", "route_config_name")
    hosts = (last.get("route_config") or routes.get(name, {})).get("virtual_hosts", ())
    # pyconsul puts the HTTP rules in the chain's only route, where they override the filter's rules.
    per_route = [
        _get_nested(route, "typed_per_filter_config", HTTP_RBAC, "rbac") for host in hosts for route in host["routes"]
    ]
    filters += list(filter(None, per_route)) or [
        http_filter.get("typed_config") or {} for http_filter in last.get("http_filters", ())
    ]
    rules = [config["rules"] for config in filters if "rules" in config and "providers" not in config]
    ranges = _get_nested(chain, "filter_chain_match", "source_prefix_ranges") or ()
    sources = [cidr for cidr in ranges if cidr["address_prefix"] != "::1"]  # Consul's depends on the machine's kernel
    callers = {source: envoy_sites.peer_caller(chain, source, is_http=bool(hosts)) for source, _ in CALLS}
    from_peer = [
        source + path
        for source, path in CALLS
        if (caller := callers[source])
        and rules
        and all(_is_admitted(rule_set, Call(*caller, path)) for rule_set in rules)
    ]
    return {
        **({"FromPeer": " ".join(from_peer)} if from_peer else {}),
        "Names": sorted(_get_nested(chain, "filter_chain_match", "server_names") or ()),
        "Sources": sorted(f"{source['address_prefix']}/{source.get('prefix_len')}" for source in sources),
        "Mutual": bool(_get_nested(chain, "transport_socket", "typed_config", "require_client_certificate")),
        "Cluster": last.get("cluster"),
        "Hosts": sorted(map(_host, hosts), key=lambda host: host["Domains"]),
        "Denied": _denied_calls(tokens.with_metadata(rules, {})),
        **tokens.summary(last.get("http_filters", ()), rules, _denied_calls),
    }


def _denied_calls(rules: Sequence[Json]) -> str:
    return " ".join(
        source + path for source, path in CALLS if not all(is_allowed(rule, source, path) for rule in rules)
    )


def _host(host: Json) -> Json:
    domains = [entry for entry in host.get("domains", ()) if not entry.startswith("*:")]  # `*` covers it
    if host.get("name", "").startswith("destination."):  # pyconsul also lists the address with its port
        domains = domains[:1]
    return {"Domains": sorted(domains), "Routes": [_route(entry) for entry in host.get("routes", ())]}


def _match(match: Any) -> Any:
    """Return a route's match without the deprecated spellings that Consul sends."""
    if isinstance(match, list):
        return [_match(element) for element in match]
    if not isinstance(match, dict):
        return match
    normalized = {name: _match(value) for name, value in match.items() if name != "google_re2"}
    for kind in ("exact", "prefix", "suffix", "safe_regex"):
        if f"{kind}_match" in normalized:
            normalized["string_match"] = {kind: normalized.pop(f"{kind}_match")}
    return normalized


def _route(route: Json) -> Json:
    action = route.get("route", {})
    return {
        "Match": _match(route.get("match")),
        "Cluster": action.get("cluster"),
        "Weights": [
            [cluster["name"], cluster.get("weight")]
            for cluster in _get_nested(action, "weighted_clusters", "clusters") or ()
        ],
        "Rewrite": action.get("prefix_rewrite"),
        "Timeout": action.get("timeout"),
        "Idle": action.get("idle_timeout"),
        "Retries": _get_nested(action, "retry_policy", "num_retries"),
    }


def is_allowed(rules: Json, source: str, path: str) -> bool:
    """Return whether the RBAC rules allow a call from a service."""
    return _is_admitted(rules, Call(f"spiffe://{ROOT}.consul/ns/default/dc/dc1/svc/{source}", "", path))


def _is_admitted(rules: Json, call: Call) -> bool:
    is_listed = any(
        all(
            any(_condition_holds(condition, call) for condition in policy[part])
            for part in ("principals", "permissions")
        )
        for policy in rules.get("policies", {}).values()
    )
    return is_listed != (rules.get("action") == "DENY")


def _condition_holds(condition: Json, call: Call) -> bool:
    ((kind, value),) = condition.items()
    match kind:
        case "any":
            return True
        case "not_id" | "not_rule":
            return not _condition_holds(value, call)
        case "and_ids" | "and_rules" | "or_ids" | "or_rules":
            (parts,) = value.values()
            return (all if kind.startswith("and") else any)(_condition_holds(part, call) for part in parts)
        case "authenticated":
            return _matches_text(value["principal_name"], call.identity)
        case "header" if value["name"] == "x-forwarded-client-cert":
            return _matches_text(value["string_match"], call.header)
        case "url_path":
            return _matches_text(value["path"], call.path)
    raise ValueError(f"an RBAC condition that is not evaluated: {condition}")


def _matches_text(matcher: Json, text: str) -> bool:
    forms = {"exact": "{}", "prefix": "{}.*", "suffix": ".*{}", "contains": ".*{}.*"}
    literal = (form.format(re.escape(matcher[kind])) for kind, form in forms.items() if kind in matcher)
    pattern = next(literal, None) or matcher["safe_regex"]["regex"]
    return bool(re.fullmatch(pattern, text, re.IGNORECASE if matcher.get("ignore_case") else 0))
