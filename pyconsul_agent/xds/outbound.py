"""Builds an upstream's listener, and its routes from the routers and splitters in the discovery chain."""

from __future__ import annotations

import re

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import Duration
from pyconsul_agent.structs.catalog import Upstream
from pyconsul_agent.structs.config_routing import (
    CookieConfig,
    HashPolicy,
    LoadBalancer,
    ServiceRoute,
    ServiceRouteDestination,
    ServiceRouteHTTPMatch,
    ServiceSplit,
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
from pyconsul_agent.xds import elements, listeners, stat_names
from pyconsul_agent.xds.clusters import PREPARED_QUERY, cluster_name
from pyconsul_agent.xds.invalid_rules import route_problem
from pyconsul_agent.xds.settings import HTTP_PROTOCOLS, Settings
from pyconsul_agent.xds.snapshot import ProxySnapshot


def upstream_id(upstream: Upstream) -> str:
    """Return an upstream's ID, which names its routes and prefixes its listener's name."""
    if upstream.destination_peer:
        return f"{upstream.destination_name}?peer={upstream.destination_peer}"
    kind = f"{PREPARED_QUERY}:" if upstream.destination_type == PREPARED_QUERY else ""
    return kind + upstream.destination_name + (f"?dc={upstream.datacenter}" if upstream.datacenter else "")


def prepared_query_chain(
    upstream: Upstream, datacenter: str, trust_domain: str, target: DiscoveryTarget
) -> CompiledDiscoveryChain:
    """Convert a prepared query to a discovery chain whose only target is the service `target`. Raises ValueError."""
    settings = Settings(upstream.config)
    name = f"{upstream.destination_name}.default.{datacenter}.query.{trust_domain}"
    timeout = Duration(settings.ms_as_ns("connect_timeout_ms") or 0)
    return CompiledDiscoveryChain(
        service_name=f"{PREPARED_QUERY}_{upstream.destination_name}",
        datacenter=datacenter,
        protocol=settings.protocol(),
        start_node=name,
        nodes={
            name: DiscoveryGraphNode(
                resolver=DiscoveryResolver(default=True, target=target.id, connect_timeout=timeout)
            )
        },
        targets={target.id: replace(target, name=name, sni=name)},
    )


def listener(snapshot: ProxySnapshot, upstream: Upstream, chain: CompiledDiscoveryChain) -> Document:
    """Build the listener through which the application reaches an upstream. Raises ValueError."""
    name = upstream_id(upstream)
    forward = network_filter(snapshot, upstream, chain)
    if upstream.local_bind_port:
        address = elements.address(upstream.local_bind_address or LOOPBACK, upstream.local_bind_port)
    else:
        mode = upstream.local_bind_socket_mode or "0"
        if not re.fullmatch(r"0?[0-7]{1,3}", mode):
            raise ValueError("local_bind_socket_mode must be octal, such as 0600")
        address = {"pipe": {"path": upstream.local_bind_socket_path, "mode": int(mode, 8)}}
    balance_mode = Settings(upstream.config).text("balance_outbound_connections")
    return listeners.listener(
        snapshot.service, name, address, "OUTBOUND", [{"filters": [forward]}], balance=balance_mode
    )


def network_filter(snapshot: ProxySnapshot, upstream: Upstream, chain: CompiledDiscoveryChain) -> Document:
    """Return the filter that forwards an application's connections or requests to an upstream. Raises ValueError."""
    if chain.protocol not in HTTP_PROTOCOLS:
        return tcp_filter(snapshot, upstream, chain)
    source = listeners.routes_by_ads(snapshot.service, upstream_id(upstream))
    return listeners.http_filter(snapshot.service, stat_names.upstream_prefix(upstream, chain), chain.protocol, source)


def tcp_filter(snapshot: ProxySnapshot, upstream: Upstream, chain: CompiledDiscoveryChain) -> Document:
    """Build the filter that forwards connections to a chain's only cluster. Raises ValueError."""
    start = (chain.nodes or {})[chain.start_node]
    if start.resolver is None:
        raise ValueError(f"service {chain.service_name} has a router or splitter, which requires HTTP")
    stat_prefix = stat_names.upstream_prefix(upstream, chain)
    return listeners.tcp_filter(snapshot.service, stat_prefix, cluster_name(chain, start))


def routes(upstream: Upstream, chain: CompiledDiscoveryChain) -> Document:
    """Build the route table of an HTTP upstream."""
    return elements.route_table(upstream_id(upstream), chain_routes(chain))


def chain_routes(chain: CompiledDiscoveryChain) -> list[Document]:
    """Return a chain's routes, for use in a virtual host."""
    nodes = chain.nodes or {}
    rows = []
    for route in nodes[chain.start_node].routes or (DiscoveryRoute(next_node=chain.start_node),):
        if route_problem(route):
            continue
        rule = route.definition or ServiceRoute()
        node = nodes[route.next_node]
        match = (rule.match.http if rule.match else None) or ServiceRouteHTTPMatch()
        destination = rule.destination or ServiceRouteDestination()
        if node.resolver is not None and not destination.request_timeout:
            destination = replace(destination, request_timeout=node.resolver.request_timeout)
        action = _forwarding_action(chain, node) | route_action_fields(destination)
        rows.append({"match": _route_match(match), "route": action, **elements.header_changes(destination)})
    return rows


def _route_match(match: ServiceRouteHTTPMatch) -> Document:
    path: Document = {"prefix": match.path_prefix or "/"}
    if match.path_exact:
        path = {"path": match.path_exact}
    elif match.path_regex:
        path = {"safe_regex": {"regex": match.path_regex}}
    if match.case_insensitive:
        path["case_sensitive"] = False
    parameters = []
    for condition in match.query_param or ():
        text = elements.string_matcher(exact=condition.exact, regex=condition.regex)
        parameters.append({"name": condition.name, "string_match": text, "present_match": None if text else True})
    return {**path, "headers": elements.header_matchers(match), "query_parameters": parameters}


def hash_policies(balancer: LoadBalancer | None) -> list[Document]:
    """Return a route's hash policies."""
    policies = balancer.hash_policies if balancer else None
    return [{**source, "terminal": policy.terminal} for policy in policies or () if (source := _hash_source(policy))]


def _forwarding_action(chain: CompiledDiscoveryChain, node: DiscoveryGraphNode) -> Document:
    hash_policy = hash_policies(node.load_balancer)
    if not node.splits:
        return {"cluster": cluster_name(chain, node), "hash_policy": hash_policy}
    weighted_clusters = [
        {"name": cluster_name(chain, (chain.nodes or {})[split.next_node]), "weight": weight}
        | elements.header_changes(split.definition or ServiceSplit())
        for split in node.splits
        if (weight := round(split.weight * 100))
    ]
    return {"weighted_clusters": {"clusters": weighted_clusters}, "hash_policy": hash_policy}


def _hash_source(policy: HashPolicy) -> Document | None:
    if policy.source_ip:
        return {"connection_properties": {"source_ip": True}}
    name = policy.field_value
    cookie = policy.cookie_config or CookieConfig()
    sources: Document = {
        "header": {"header_name": name},
        "query_parameter": {"name": name},
        "cookie": {"name": name, "path": cookie.path, "ttl": 0 if cookie.session else cookie.ttl or None},
    }
    return {policy.field: sources[policy.field]} if policy.field in sources else None


def route_action_fields(destination: ServiceRouteDestination) -> Document:
    """Return the fields of a route's action for its rewrite, timeouts and retries."""
    status_codes = list(destination.retry_on_status_codes or ())
    retry_conditions = list(destination.retry_on or ())
    if destination.retry_on_connect_failure:
        retry_conditions.append("connect-failure")
    if status_codes:
        retry_conditions.append("retriable-status-codes")
    retry_policy = {
        "retry_on": ",".join(dict.fromkeys(retry_conditions)),
        "num_retries": destination.num_retries or None,
        "retriable_status_codes": status_codes,
    }
    return {
        "prefix_rewrite": destination.prefix_rewrite or None,
        "timeout": max(destination.request_timeout, 0) if destination.request_timeout else None,
        "idle_timeout": max(destination.idle_timeout, 0) if destination.idle_timeout else None,
        "retry_policy": retry_policy if retry_conditions or destination.num_retries else None,
    }
