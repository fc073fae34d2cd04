"""Builds Envoy's listeners and their filters, with the proxy's settings that apply to all of them.

The builders raise ValueError for invalid configuration.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.config_api_gateway import HEADERS_KB_MAX
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import access_logs, elements
from pyconsul_agent.xds.settings import HTTP2_PROTOCOLS, Settings

ANY_ADDRESS = "0.0.0.0"  # noqa: S104
TRACING_TYPE = "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager.Tracing"
TLS_INSPECTOR = elements.extension(
    "envoy.filters.listener.tls_inspector", "envoy.extensions.filters.listener.tls_inspector.v3.TlsInspector", {}
)
GRPC_FILTERS = (
    elements.extension(
        "envoy.filters.http.grpc_stats",
        "envoy.extensions.filters.http.grpc_stats.v3.FilterConfig",
        {"stats_for_all_methods": True},
    ),
    elements.extension(
        "envoy.filters.http.grpc_http1_bridge", "envoy.extensions.filters.http.grpc_http1_bridge.v3.Config", {}
    ),
)


def listener(
    service: NodeService, name: str, at: Document, direction: str, chains: list[Document], *, balance: str = ""
) -> Document:
    """Build a listener, appending its address to `name`. If a chain matches server names, add the TLS inspector."""
    address_text = at["pipe"]["path"] if "pipe" in at else "{address}:{port_value}".format(**at["socket_address"])
    by_name = any("server_names" in chain.get("filter_chain_match", ()) for chain in chains)
    return {
        "name": f"{name}:{address_text}",
        "address": at,
        "traffic_direction": direction,
        "filter_chains": chains,
        "listener_filters": [TLS_INSPECTOR] if by_name else [],
        "access_log": access_logs.listener_logs(service.proxy.access_logs),
        "connection_balance_config": {"exact_balance": {}} if balance == "exact_balance" else None,
    }


def tcp_filter(service: NodeService, stat_prefix: str, cluster: str) -> Document:
    """Build the network filter that forwards TCP connections."""
    logs = access_logs.traffic_logs(service.proxy.access_logs)
    return elements.extension(
        "envoy.filters.network.tcp_proxy",
        "envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy",
        {"stat_prefix": stat_prefix, "cluster": cluster, "access_log": logs},
    )


def http_filter(
    service: NodeService, stat_prefix: str, protocol: str, overrides: Document, filters: Sequence[Document] = ()
) -> Document:
    """Build the network filter that forwards HTTP requests. `overrides` must include its routes."""
    config = {
        "upgrade_configs": [{"upgrade_type": "websocket"}],
        "http2_protocol_options": {} if protocol in HTTP2_PROTOCOLS else None,
        "access_log": access_logs.traffic_logs(service.proxy.access_logs),
        **overrides,
    }
    settings = Settings(service.proxy.config)
    if not config.get("max_request_headers_kb") and (size := settings.number("max_request_headers_kb", HEADERS_KB_MAX)):
        config["max_request_headers_kb"] = size
    if (tracing := settings.message("envoy_listener_tracing_json", TRACING_TYPE)) is not None:
        config["tracing"] = tracing
    return elements.http_proxy(stat_prefix, config, *(GRPC_FILTERS if protocol == "grpc" else ()), *filters)


def routes_by_ads(service: NodeService, name: str) -> Document:
    """Return the HTTP filter field that requests a route table over ADS."""
    return {
        "rds": {"route_config_name": name, "config_source": elements.ads_config_source(Settings(service.proxy.config))}
    }


def gateway_addresses(service: NodeService) -> list[tuple[str, str, int]]:
    """Return the name, host and port of each address that a gateway listens on. Older key names are also accepted."""
    config = service.proxy.config or {}
    legacy_config = {key.replace("envoy_mesh_gateway_", "envoy_gateway_"): item for key, item in config.items()}
    settings = Settings({**legacy_config, **config})
    addresses = []
    if not settings.flag("envoy_gateway_no_default_bind"):
        addresses.append(("default", service.address or ANY_ADDRESS, service.port))
    if settings.flag("envoy_gateway_bind_tagged_addresses"):
        addresses += [
            (name, address.address, address.port) for name, address in (service.tagged_addresses or {}).items()
        ]
    for name, block in settings.blocks("envoy_gateway_bind_addresses").items():
        addresses.append((name, block.text("address"), block.number("port") or 0))
    if not addresses:
        raise ValueError("envoy_gateway_no_default_bind leaves the gateway without an address")
    names_by_address = {(host, port): name for name, host, port in sorted(addresses, reverse=True)}
    return sorted((name, host, port) for (host, port), name in names_by_address.items())
