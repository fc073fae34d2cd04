"""Traffic to the local service: the public listener, exposed paths, and their clusters. All raise ValueError."""

from __future__ import annotations

import re

from pyconsul_agent.structs.catalog import ConnectProxyConfig, ExposePath, NodeService
from pyconsul_agent.structs.proxy_rules import LOOPBACK
from pyconsul_agent.wire.xds import Document, typed
from pyconsul_agent.xds import elements, rbac
from pyconsul_agent.xds.settings import HTTP, Settings
from pyconsul_agent.xds.snapshot import ProxySnapshot

LOCAL_APP, PUBLIC = "local_app", "public_listener"
PUBLIC_ROUTES = "inbound/public_listener"
HTTP_RBAC = "envoy.filters.http.rbac"
EVERYWHERE = "0.0.0.0"  # noqa: S104


def speaks_http(proxy: ConnectProxyConfig) -> bool:
    """Whether requests are judged one by one."""
    return Settings(proxy.config).protocol() in HTTP


def local_cluster(proxy: ConnectProxyConfig) -> Document:
    """The service itself."""
    settings = Settings(proxy.config)
    settings.refuse("envoy_local_cluster_json")
    if proxy.local_service_socket_path:
        at = {"pipe": {"path": proxy.local_service_socket_path}}
    else:
        at = elements.address(proxy.local_service_address or LOOPBACK, proxy.local_service_port)
    return _static_cluster(LOCAL_APP, at, settings.protocol(), settings)


def public_listener(snapshot: ProxySnapshot) -> Document:
    """Mutual TLS for services of the trust domain, then intentions."""
    settings = Settings(snapshot.service.proxy.config)
    settings.refuse("envoy_public_listener_json")
    filters = [_http_filter()] if speaks_http(snapshot.service.proxy) else _tcp_filters(snapshot)
    services = {"prefix": f"spiffe://{snapshot.roots.trust_domain}/ns/default/dc/"}
    tls = elements.extension(
        "tls",
        "envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext",
        {"common_tls_context": elements.tls_context(snapshot, [services]), "require_client_certificate": True},
    )
    port = settings.number("bind_port") or snapshot.service.port
    return _listener(PUBLIC, snapshot.service, port, {"filters": filters, "transport_socket": tls})


def _tcp_filters(snapshot: ProxySnapshot) -> list[Document]:
    rules = rbac.rules(snapshot.intentions, default_allow=snapshot.default_allow, is_http=False)
    message = "envoy.extensions.filters.network.rbac.v3.RBAC"
    check = elements.extension("envoy.filters.network.rbac", message, {"stat_prefix": "connect_authz", "rules": rules})
    return [check, elements.tcp_proxy(PUBLIC, LOCAL_APP)]


def _http_filter() -> Document:
    """Denies every request, unless `public_routes` replace its rules."""
    nobody = {"rules": rbac.rules((), default_allow=False, is_http=True)}
    config = {
        "rds": {"route_config_name": PUBLIC_ROUTES, "config_source": elements.BY_ADS},
        "upgrade_configs": [{"upgrade_type": "websocket"}],
        "normalize_path": True,
    }
    check = elements.extension(HTTP_RBAC, "envoy.extensions.filters.http.rbac.v3.RBAC", nobody)
    return elements.http_proxy(PUBLIC, config, check)


def public_routes(snapshot: ProxySnapshot) -> Document:
    """The route of the public listener for HTTP, with the intentions.

    compat: Consul has them in the listener, where a change does not reach the connections that sidecars keep open.
    """
    settings = Settings(snapshot.service.proxy.config)
    action = {
        "cluster": LOCAL_APP,
        "timeout": settings.ms_as_ns("local_request_timeout_ms"),
        "idle_timeout": settings.ms_as_ns("local_idle_timeout_ms"),
    }
    rules = rbac.rules(snapshot.intentions, default_allow=snapshot.default_allow, is_http=True)
    check = typed("envoy.extensions.filters.http.rbac.v3.RBACPerRoute", {"rbac": {"rules": rules}})
    route = {"match": {"prefix": "/"}, "route": action, "typed_per_filter_config": {HTTP_RBAC: check}}
    return elements.route_table(PUBLIC_ROUTES, [route])


def exposed(service: NodeService, path: ExposePath) -> tuple[Document, Document]:
    """The cluster and the listener of one path that anybody may ask for, without TLS."""
    if not (path.listener_port and path.local_path_port):
        raise ValueError("listener_port and local_path_port must be set")
    proxy, protocol = service.proxy, path.protocol.lower() or "http"
    cluster = f"exposed_cluster_{path.local_path_port}" + ("" if protocol == "http" else f"_{protocol}")
    at = elements.address(proxy.local_service_address or LOOPBACK, path.local_path_port)
    letters = re.sub(r"[^a-zA-Z0-9]", "", path.path)
    name = f"exposed_path_filter_{letters}_{path.listener_port}"
    routes = elements.route_table(name, [{"match": {"path": path.path}, "route": {"cluster": cluster}}])
    chain = {"filters": [elements.http_proxy(name, {"route_config": routes})]}
    listener = _listener(f"exposed_path_{letters}", service, path.listener_port, chain)
    return _static_cluster(cluster, at, protocol, Settings(proxy.config)), listener


def _listener(name: str, service: NodeService, port: int, chain: Document) -> Document:
    host = Settings(service.proxy.config).text("bind_address") or service.address or EVERYWHERE
    if not port:
        raise ValueError("the proxy has no port")
    return {
        "name": f"{name}:{host}:{port}",
        "address": elements.address(host, port),
        "traffic_direction": "INBOUND",
        "filter_chains": [chain],
    }


def _static_cluster(name: str, at: Document, protocol: str, settings: Settings) -> Document:
    return {
        "name": name,
        "type": "STATIC",
        "connect_timeout": settings.ms_as_ns("local_connect_timeout_ms") or elements.CONNECT_TIMEOUT_NS,
        "load_assignment": elements.one_endpoint(name, at),
        **elements.protocol_options(protocol),
    }
