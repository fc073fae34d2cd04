"""The listener of an upstream, and its routes from the routers and splitters of the discovery chain."""

from __future__ import annotations

import re
from dataclasses import replace

from pyconsul_agent.structs.base import Duration
from pyconsul_agent.structs.catalog import Upstream
from pyconsul_agent.structs.config_routing import (
    CookieConfig,
    HashPolicy,
    ServiceRoute,
    ServiceRouteDestination,
    ServiceRouteHTTPMatch,
)
from pyconsul_agent.structs.discovery_chain import (
    CompiledDiscoveryChain,
    DiscoveryGraphNode,
    DiscoveryResolver,
    DiscoveryRoute,
    DiscoveryTarget,
)
from pyconsul_agent.structs.proxy_rules import LOOPBACK
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import elements
from pyconsul_agent.xds.clusters import cluster_name
from pyconsul_agent.xds.settings import HTTP, Settings

PREPARED_QUERY = "prepared_query"


def upstream_id(upstream: Upstream) -> str:
    """The name of its routes, and the beginning of that of its listener."""
    kind = f"{PREPARED_QUERY}:" if upstream.destination_type == PREPARED_QUERY else ""
    return kind + upstream.destination_name + (f"?dc={upstream.datacenter}" if upstream.datacenter else "")


def query_chain(
    upstream: Upstream, datacenter: str, trust_domain: str, found: DiscoveryTarget
) -> CompiledDiscoveryChain:
    """A prepared query as a chain whose only target is the service that it `found`. Raises ValueError."""
    settings = Settings(upstream.config)
    name = f"{upstream.destination_name}.default.{datacenter}.query.{trust_domain}"
    timeout = Duration(settings.ms_as_ns("connect_timeout_ms") or 0)
    return CompiledDiscoveryChain(
        service_name=f"{PREPARED_QUERY}_{upstream.destination_name}",
        datacenter=datacenter,
        protocol=settings.protocol(),
        start_node=name,
        nodes={name: DiscoveryGraphNode(resolver=DiscoveryResolver(target=found.id, connect_timeout=timeout))},
        targets={found.id: replace(found, name=name, sni=name)},
    )


def listener(upstream: Upstream, chain: CompiledDiscoveryChain) -> Document:
    """Where the application connects. Raises ValueError."""
    Settings(upstream.config).refuse("envoy_listener_json", "envoy_cluster_json")
    name, stat_prefix = upstream_id(upstream), f"upstream.{chain.service_name}.default.{chain.datacenter}"
    if chain.protocol in HTTP:
        rds = {"route_config_name": name, "config_source": elements.BY_ADS}
        forward = elements.http_proxy(stat_prefix, {"rds": rds, "upgrade_configs": [{"upgrade_type": "websocket"}]})
    else:
        forward = elements.tcp_proxy(stat_prefix, cluster_name(chain, (chain.nodes or {})[chain.start_node]))
    if upstream.local_bind_port:
        host = upstream.local_bind_address or LOOPBACK
        place, at = f"{host}:{upstream.local_bind_port}", elements.address(host, upstream.local_bind_port)
    else:
        place, mode = upstream.local_bind_socket_path, upstream.local_bind_socket_mode or "0"
        if not re.fullmatch(r"0?[0-7]{1,3}", mode):
            raise ValueError("local_bind_socket_mode must be octal, as 0600")
        at = {"pipe": {"path": place, "mode": int(mode, 8)}}
    chains = [{"filters": [forward]}]
    return {"name": f"{name}:{place}", "address": at, "traffic_direction": "OUTBOUND", "filter_chains": chains}


def routes(upstream: Upstream, chain: CompiledDiscoveryChain) -> Document:
    """For an upstream that speaks HTTP."""
    nodes, rows = chain.nodes or {}, []
    for route in nodes[chain.start_node].routes or (DiscoveryRoute(next_node=chain.start_node),):
        rule = route.definition or ServiceRoute()
        match = (rule.match.http if rule.match else None) or ServiceRouteHTTPMatch()
        action = _forwarding(chain, nodes[route.next_node]) | _handling(rule.destination or ServiceRouteDestination())
        rows.append({"match": _match(match), "route": action})
    return elements.route_table(upstream_id(upstream), rows)


def _match(match: ServiceRouteHTTPMatch) -> Document:
    path: Document = {"prefix": match.path_prefix or "/"}
    if match.path_exact:
        path = {"path": match.path_exact}
    elif match.path_regex:
        path = {"safe_regex": {"regex": match.path_regex}}
    parameters = []
    for each in match.query_param or ():
        text = elements.string_matcher(exact=each.exact, regex=each.regex)
        parameters.append({"name": each.name, "string_match": text, "present_match": None if text else True})
    return {**path, "headers": elements.header_matchers(match), "query_parameters": parameters}


def _forwarding(chain: CompiledDiscoveryChain, node: DiscoveryGraphNode) -> Document:
    policies = node.load_balancer.hash_policies if node.load_balancer else None
    hashed = [{**source, "terminal": each.terminal} for each in policies or () if (source := _hash_source(each))]
    if not node.splits:
        return {"cluster": cluster_name(chain, node), "hash_policy": hashed}
    shares = [
        {"name": cluster_name(chain, (chain.nodes or {})[split.next_node]), "weight": weight}
        for split in node.splits
        if (weight := round(split.weight * 100))
    ]
    return {"weighted_clusters": {"clusters": shares}, "hash_policy": hashed}


def _hash_source(policy: HashPolicy) -> Document | None:
    if policy.source_ip:
        return {"connection_properties": {"source_ip": True}}
    name, cookie = policy.field_value, policy.cookie_config or CookieConfig()
    sources: Document = {
        "header": {"header_name": name},
        "query_parameter": {"name": name},
        "cookie": {"name": name, "path": cookie.path, "ttl": 0 if cookie.session else cookie.ttl or None},
    }
    return {policy.field: sources[policy.field]} if policy.field in sources else None


def _handling(destination: ServiceRouteDestination) -> Document:
    codes = list(destination.retry_on_status_codes or ())
    causes = ["connect-failure"] if destination.retry_on_connect_failure else []
    causes += ["retriable-status-codes"] if codes else []
    retries = {
        "retry_on": ",".join(causes),
        "num_retries": destination.num_retries or None,
        "retriable_status_codes": codes,
    }
    return {
        "prefix_rewrite": destination.prefix_rewrite or None,
        "timeout": max(destination.request_timeout, 0) if destination.request_timeout else None,
        "retry_policy": retries if causes or destination.num_retries else None,
    }
