"""Envoy's resources for inbound mesh traffic to a destination, and for a sidecar's exposed paths.

The builders raise ValueError for invalid configuration.
"""

from __future__ import annotations

import re

from pyconsul_agent.structs.catalog import ConnectProxyConfig, ExposePath, NodeService
from pyconsul_agent.structs.config_options import MeshHTTPConfig
from pyconsul_agent.structs.proxy_rules import LOOPBACK
from pyconsul_agent.wire.xds import CLUSTERS, LISTENERS, TYPE_PREFIX, Document, typed_any
from pyconsul_agent.xds import elements, jwt, listeners, peer_rbac, rbac, tls
from pyconsul_agent.xds.settings import HTTP_PROTOCOLS, Settings
from pyconsul_agent.xds.snapshot import Destination, ProxySnapshot

LOCAL_APP_CLUSTER = "local_app"
PUBLIC = "public_listener"
PUBLIC_ROUTES = "inbound/public_listener"
HTTP_RBAC = "envoy.filters.http.rbac"
TCP_RBAC = "envoy.filters.network.rbac"
INTENTION_FILTER_NAMES = (HTTP_RBAC, TCP_RBAC, jwt.FILTER_NAME)
FORWARD_CLIENT_CERT = {
    "forward_client_cert_details": "APPEND_FORWARD",
    "set_current_client_cert_details": dict.fromkeys(("subject", "cert", "chain", "dns", "uri"), True),
}


def filter_chain(
    snapshot: ProxySnapshot, destination: Destination, stat_prefix: str, *, cluster: str, routes: str
) -> Document:
    """Build a filter chain that enforces mutual TLS, then intentions.

    For HTTP, it denies every request unless `routes_with_intentions` overrides its rules.
    """
    service = snapshot.service
    if destination.protocol in HTTP_PROTOCOLS:
        config = {**listeners.routes_by_ads(service, routes), **normalization_fields(snapshot)}
        if destination.peers is not None or _forwards_client_cert(snapshot):
            config |= FORWARD_CLIENT_CERT
        tokens = jwt.filter_reference(destination.name, elements.ads_config_source(Settings(service.proxy.config)))
        deny_all_filter = _http_rbac_filter(rbac.rules((), default_allow=False, is_http=True))
        filters = [listeners.http_filter(service, stat_prefix, destination.protocol, config, [tokens, deny_all_filter])]
    else:
        filters = [_tcp_rbac_filter(destination), listeners.tcp_filter(service, stat_prefix, cluster)]
    return {"filters": filters, "transport_socket": tls.inbound_socket(snapshot, destination)}


def normalization_fields(snapshot: ProxySnapshot) -> Document:
    """Return the fields of an HTTP filter that normalize requests, as the `mesh` entry sets them."""
    normalization = (snapshot.mesh.http or MeshHTTPConfig()).normalization
    if problem := normalization.problem():
        raise ValueError(problem)
    config: Document = {"normalize_path": not normalization.insecure_disable_path_normalization}
    if normalization.merge_slashes:
        config["merge_slashes"] = True
    if action := normalization.path_with_escaped_slashes_action:
        config["path_with_escaped_slashes_action"] = action
    if action := normalization.headers_with_underscores_action:
        config["common_http_protocol_options"] = {"headers_with_underscores_action": action}
    return config


def _forwards_client_cert(snapshot: ProxySnapshot) -> bool:
    """Return whether the application gets `x-forwarded-client-cert`."""
    http_config = snapshot.mesh.http
    return not (http_config and http_config.sanitize_x_forwarded_client_cert)


def routes_with_intentions(snapshot: ProxySnapshot, destination: Destination, name: str, action: Document) -> Document:
    """Build the single route of an HTTP `filter_chain`, which carries the intentions.

    compat: Consul puts them in the listener, where a change does not reach the connections that sidecars keep open.
    """
    rules = _rules(destination, is_http=True)
    check = typed_any("envoy.extensions.filters.http.rbac.v3.RBACPerRoute", {"rbac": {"rules": rules}})
    route: Document = {"match": {"prefix": "/"}, "route": action, "typed_per_filter_config": {HTTP_RBAC: check}}
    if not _forwards_client_cert(snapshot):  # the peer RBAC rules have already read the header
        route["request_headers_to_remove"] = [peer_rbac.XFCC_HEADER]
    return elements.route_table(name, [route])


def intention_filters(listener: Document) -> list[Document]:
    """Return a listener's filters that enforce intentions, each with its chain's match criteria."""
    filters = []
    for chain in (*listener.get("filter_chains", ()), listener.get("default_filter_chain") or {}):
        network_filters = chain.get("filters", ())
        http_filters = (
            http_filter
            for network_filter in network_filters
            for http_filter in network_filter.get("typed_config", {}).get("http_filters", ())
        )
        match = chain.get("filter_chain_match")
        filters += [
            {**envoy_filter, "match": match}
            for envoy_filter in (*network_filters, *http_filters)
            if envoy_filter.get("name") in INTENTION_FILTER_NAMES
        ]
    return filters


def jwt_verifiers(destination: Destination) -> tuple[jwt.Verifiers, list[str]]:
    """Return the usable JWT providers of a destination's intentions, and the problems with them."""
    return jwt.verifiers(
        destination.all_intentions, destination.jwt_providers, is_http=destination.protocol in HTTP_PROTOCOLS
    )


def _jwt_filters(destination: Destination) -> list[Document]:
    """Return the JWT filter for a user-defined listener.

    Such a listener has inline rules, so the filter and the rules are updated together.
    """
    verifiers, _ = jwt_verifiers(destination)
    return [jwt.http_filter(jwt.FILTER_NAME, verifiers)] if verifiers else []


def _rules(destination: Destination, *, is_http: bool) -> Document:
    verifiers, _ = jwt_verifiers(destination)
    return peer_rbac.rules(destination, is_http=is_http, verifiers=verifiers)


def _tcp_rbac_filter(destination: Destination) -> Document:
    config = {"stat_prefix": "connect_authz", "rules": _rules(destination, is_http=False)}
    return elements.extension(TCP_RBAC, "envoy.extensions.filters.network.rbac.v3.RBAC", config)


def _http_rbac_filter(rules: Document) -> Document:
    return elements.extension(HTTP_RBAC, "envoy.extensions.filters.http.rbac.v3.RBAC", {"rules": rules})


# --- a sidecar ------------------------------------------------------------------------------------------------


def local_cluster(proxy: ConnectProxyConfig) -> Document:
    """Build the cluster for the local service."""
    settings = Settings(proxy.config)
    if (custom_cluster := settings.resource("envoy_local_cluster_json", CLUSTERS)) is not None:
        return custom_cluster
    if proxy.local_service_socket_path:
        address = {"pipe": {"path": proxy.local_service_socket_path}}
    else:
        address = elements.address(proxy.local_service_address or LOOPBACK, proxy.local_service_port)
    cluster = _static_cluster(LOCAL_APP_CLUSTER, address, settings.protocol(), settings)
    if max_connections := settings.number("max_inbound_connections"):
        cluster["circuit_breakers"] = {"thresholds": [{"max_connections": max_connections}]}
    return cluster


def public_listener(snapshot: ProxySnapshot, destination: Destination, cluster: str) -> Document:
    """Build the public listener, to which other services connect."""
    service = snapshot.service
    settings = Settings(snapshot.service.proxy.config)
    if (custom_listener := settings.resource("envoy_public_listener_json", LISTENERS)) is not None:
        for custom_chain in (*custom_listener.get("filter_chains", ()), custom_listener.get("default_filter_chain")):
            if custom_chain is not None:
                _secure_chain(snapshot, destination, custom_chain)
        return custom_listener
    chain = filter_chain(snapshot, destination, PUBLIC, cluster=cluster, routes=PUBLIC_ROUTES)
    if max_connections := settings.number("max_inbound_connections"):
        message = "envoy.extensions.filters.network.connection_limit.v3.ConnectionLimit"
        limit = {"stat_prefix": "inbound_connection_limit", "max_connections": max_connections}
        chain["filters"].insert(0, elements.extension("envoy.filters.network.connection_limit", message, limit))
    address = _bind_address(service, settings.number("bind_port") or service.port)
    balance_mode = settings.text("balance_inbound_connections")
    return listeners.listener(service, PUBLIC, address, "INBOUND", [chain], balance=balance_mode)


def _secure_chain(snapshot: ProxySnapshot, destination: Destination, chain: Document) -> None:
    """Add mutual TLS and intentions to a user-defined filter chain.

    Intentions are enforced per request if the chain ends in an HTTP filter.
    """
    chain["transport_socket"] = tls.inbound_socket(snapshot, destination)
    filters = chain.setdefault("filters", [])
    last_filter_config: Document = filters[-1].get("typed_config", {}) if filters else {}
    if (
        destination.protocol not in HTTP_PROTOCOLS
        or last_filter_config.get("@type") != TYPE_PREFIX + elements.HTTP_CONNECTION_MANAGER
    ):
        filters.insert(0, _tcp_rbac_filter(destination))
        return
    checks = [*_jwt_filters(destination), _http_rbac_filter(_rules(destination, is_http=True))]
    settings = normalization_fields(snapshot)
    if options := settings.pop("common_http_protocol_options", None):
        last_filter_config["common_http_protocol_options"] = (
            last_filter_config.get("common_http_protocol_options", {}) | options
        )
    last_filter_config |= {**settings, "http_filters": [*checks, *last_filter_config.get("http_filters", ())]}
    if destination.peers is not None:
        last_filter_config |= FORWARD_CLIENT_CERT
    for upgrade in last_filter_config.get("upgrade_configs", ()):
        if upgrade.get("filters"):
            upgrade["filters"] = [*checks, *upgrade["filters"]]


def public_routes(snapshot: ProxySnapshot, destination: Destination, cluster: str) -> Document:
    """Build the route table of an HTTP public listener."""
    settings = Settings(snapshot.service.proxy.config)
    action = {
        "cluster": cluster,
        "timeout": settings.ms_as_ns("local_request_timeout_ms"),
        "idle_timeout": settings.ms_as_ns("local_idle_timeout_ms"),
    }
    return routes_with_intentions(snapshot, destination, PUBLIC_ROUTES, action)


def exposed_path_resources(snapshot: ProxySnapshot, path: ExposePath) -> tuple[Document, Document]:
    """Build the cluster and listener that expose a path without TLS. A check's path admits only the agent's host."""
    if not (path.listener_port and path.local_path_port):
        raise ValueError("listener_port and local_path_port must be set")
    service = snapshot.service
    protocol = path.protocol.lower() or "http"
    cluster = f"exposed_cluster_{path.local_path_port}" + ("" if protocol == "http" else f"_{protocol}")
    address = elements.address(service.proxy.local_service_address or LOOPBACK, path.local_path_port)
    sanitized_path = re.sub(r"[^a-zA-Z0-9]", "", path.path)
    name = f"exposed_path_filter_{sanitized_path}_{path.listener_port}"
    routes = elements.route_table(name, [{"match": {"path": path.path}, "route": {"cluster": cluster}}])
    chain: Document = {"filters": [listeners.http_filter(service, name, protocol, {"route_config": routes})]}
    bind_address = _bind_address(service, path.listener_port)
    if path.parsed_from_check:
        hosts = {snapshot.agent_address, bind_address["socket_address"]["address"]}
        sources = [(LOOPBACK, 8), (snapshot.agent_address, 128 if ":" in snapshot.agent_address else 32)]
        sources += [("::1", 128)] if any(":" in host for host in hosts) else []
        ranges = [{"address_prefix": host, "prefix_len": bits} for host, bits in dict.fromkeys(sources)]
        chain["filter_chain_match"] = {"source_prefix_ranges": ranges}
    listener = listeners.listener(service, f"exposed_path_{sanitized_path}", bind_address, "INBOUND", [chain])
    return _static_cluster(cluster, address, protocol, Settings(service.proxy.config)), listener


def _bind_address(service: NodeService, port: int) -> Document:
    if not port:
        raise ValueError("the proxy has no port")
    host = Settings(service.proxy.config).text("bind_address") or service.address or listeners.ANY_ADDRESS
    return elements.address(host, port)


def _static_cluster(name: str, address: Document, protocol: str, settings: Settings) -> Document:
    return {
        "name": name,
        "type": "STATIC",
        "connect_timeout": settings.ms_as_ns("local_connect_timeout_ms") or elements.CONNECT_TIMEOUT_NS,
        "load_assignment": elements.single_endpoint_assignment(name, address),
        **elements.protocol_options(protocol),
    }
