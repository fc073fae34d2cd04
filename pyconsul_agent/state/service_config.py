"""Resolves a proxy's central configuration: proxy-defaults, its service's defaults, and those of its upstreams."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.config_entry import CONFIG_ENTRIES, entry_key
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.base import convert_struct
from pyconsul_agent.structs.catalog import MeshGatewayConfig, ServiceName
from pyconsul_agent.structs.central_config import TRANSPARENT, WILDCARD_UPSTREAM, PeeredName, with_gateway_modes
from pyconsul_agent.structs.config_entry import (
    ProxyConfigEntry,
    ServiceConfigEntry,
    UpstreamConfig,
    WholePassiveHealthCheck,
)
from pyconsul_agent.structs.config_kinds import PROXY_DEFAULTS, PROXY_GLOBAL, SERVICE_DEFAULTS
from pyconsul_agent.structs.config_requests import (
    NamedUpstreamConfig,
    OpaqueUpstreamConfig,
    ServiceConfigRequest,
    ServiceConfigResponse,
    ServiceID,
)
from pyconsul_agent.structs.virtual_ip import PeeredServiceName


def resolve(store: Store, watch: WatchSet, request: ServiceConfigRequest) -> ServiceConfigResponse:
    """Return the merged configuration of a service. Raises RPCError if the global protocol is not a string."""
    reader = _EntryReader(store, watch)
    proxy = reader.proxy()
    service = reader.service(request.name)
    reply = ServiceConfigResponse(index=store.index(CONFIG_ENTRIES))
    protocol = ""
    if proxy is not None:
        protocol = _protocol(proxy)
        reply = replace(
            reply,
            proxy_config=proxy.config,
            mode=proxy.mode,
            transparent_proxy=proxy.transparent_proxy,
            mesh_gateway=proxy.mesh_gateway,
            expose=proxy.expose,
            mutual_tls_mode=proxy.mutual_tls_mode,
            access_logs=proxy.access_logs,
            envoy_extensions=proxy.envoy_extensions,
        )
    if service is not None:
        reply = _with_service_defaults(reply, service)
    upstreams = _requested_upstreams(request)
    is_newer_request = (
        request.upstream_service_names is not None and request.upstreams is None and not request.upstream_ids
    )
    if is_newer_request and service is not None:
        reply = replace(reply, meta=service.meta)
    if not upstreams and TRANSPARENT not in (request.mode, reply.mode):
        return reply
    configs = _upstream_configs(reader, service, upstreams, protocol, request.mesh_gateway)
    if is_newer_request:
        for config in configs.values():
            if check := config.get("passive_health_check"):
                config["passive_health_check"] = convert_struct(check, WholePassiveHealthCheck)
        return replace(reply, named_upstream_configs=_named_upstream_configs(configs, request, reply))
    # pyconsul agents send both request formats.
    wildcard_key = WILDCARD_UPSTREAM if request.upstream_service_names is not None else None
    local = {key[1]: config for key, config in configs.items() if not key[0] and (config or key == wildcard_key)}
    if not local:
        return reply
    if request.upstream_ids:
        rows = tuple(OpaqueUpstreamConfig(upstream=ServiceID(id=name), config=config) for name, config in local.items())
        return replace(reply, upstream_id_configs=rows)
    return replace(reply, upstream_configs=local)


def _requested_upstreams(request: ServiceConfigRequest) -> list[PeeredName]:
    """Return the requested upstreams, from whichever field the agent's version uses."""
    local = [upstream_id.id for upstream_id in request.upstream_ids or ()] or request.upstreams or ()
    service_names = request.upstream_service_names or ()
    return [("", name) for name in local] or [(service.peer, service.service_name.name) for service in service_names]


def _named_upstream_configs(
    configs: dict[PeeredName, dict[str, Any]], request: ServiceConfigRequest, reply: ServiceConfigResponse
) -> tuple[NamedUpstreamConfig, ...] | None:
    """Return the upstream configurations in the format of Consul 1.16."""
    rows = (
        NamedUpstreamConfig(upstream=PeeredServiceName(service_name=ServiceName(name=name), peer=peer), config=config)
        for (peer, name), config in with_gateway_modes(configs, request.mesh_gateway, reply).items()
    )
    return tuple(rows) or None


class _EntryReader:
    """Reads config entries and adds them to a watch set."""

    def __init__(self, store: Store, watch: WatchSet) -> None:
        self._store = store
        self._watch = watch

    def _get(self, kind: str, name: str) -> Any:
        self._watch.row(CONFIG_ENTRIES, entry_key(kind, name))
        return self._store.tables.config_entries.get(entry_key(kind, name))

    def proxy(self) -> ProxyConfigEntry | None:
        """Return the proxy-defaults entry, or None."""
        entry = self._get(PROXY_DEFAULTS, PROXY_GLOBAL)
        return entry if isinstance(entry, ProxyConfigEntry) else None

    def service(self, name: str) -> ServiceConfigEntry | None:
        """Return a service's service-defaults entry, or None."""
        entry = self._get(SERVICE_DEFAULTS, name)
        return entry if isinstance(entry, ServiceConfigEntry) else None


def _protocol(proxy: ProxyConfigEntry) -> str:
    value = (proxy.config or {}).get("protocol")
    if value is None:
        return ""
    if not isinstance(value, str):
        kind = {bool: "bool", float: "float64", int: "int64", dict: "map[string]interface {}"}
        raise RPCError(f"invalid protocol type {kind.get(type(value), '[]interface {}')}")
    return value


def _with_service_defaults(reply: ServiceConfigResponse, service: ServiceConfigEntry) -> ServiceConfigResponse:
    expose_config = reply.expose
    service_expose = service.expose
    expose_config = replace(
        expose_config,
        checks=expose_config.checks or service_expose.checks,
        paths=service_expose.paths or expose_config.paths,
    )
    transparent_proxy = reply.transparent_proxy
    service_transparent = service.transparent_proxy
    transparent_proxy = replace(
        transparent_proxy,
        outbound_listener_port=service_transparent.outbound_listener_port or transparent_proxy.outbound_listener_port,
        dialed_directly=service_transparent.dialed_directly or transparent_proxy.dialed_directly,
    )
    settings = {
        "protocol": service.protocol,
        "balance_inbound_connections": service.balance_inbound_connections,
        "max_inbound_connections": max(0, service.max_inbound_connections),
        "max_request_headers_kb": service.max_request_headers_kb,
        "local_connect_timeout_ms": max(0, service.local_connect_timeout_ms),
        "local_request_timeout_ms": max(0, service.local_request_timeout_ms),
    }
    overrides = {name: value for name, value in settings.items() if value}
    config = {**(reply.proxy_config or {}), **overrides} if overrides else reply.proxy_config
    return replace(
        reply,
        proxy_config=config,
        expose=expose_config,
        transparent_proxy=transparent_proxy,
        mesh_gateway=service.mesh_gateway if service.mesh_gateway.mode else reply.mesh_gateway,
        mode=service.mode or reply.mode,
        mutual_tls_mode=service.mutual_tls_mode or reply.mutual_tls_mode,
        destination=service.destination,
        envoy_extensions=(*(reply.envoy_extensions or ()), *(service.envoy_extensions or ())) or None,
    )


def _upstream_configs(
    reader: _EntryReader,
    service: ServiceConfigEntry | None,
    requested_upstreams: Iterable[PeeredName],
    protocol: str,
    gateway: MeshGatewayConfig,
) -> dict[PeeredName, dict[str, Any]]:
    """Return the configuration of each upstream. The wildcard key holds the default for all others."""
    upstreams = service.upstream_config if service is not None else None
    defaults = upstreams.defaults if upstreams is not None else None
    override_list = (upstreams.overrides if upstreams else None) or ()
    overrides = {(override.peer, override.name): override for override in override_list if override.name}
    configs = {} if defaults is None else {WILDCARD_UPSTREAM: _settings(defaults)}
    for peer, name in sorted({*requested_upstreams, *overrides}):
        upstream_entry = None if peer else reader.service(name)
        if upstream_entry is not None and upstream_entry.protocol:
            upstream_protocol = upstream_entry.protocol
        else:
            upstream_protocol = protocol
        config: dict[str, Any] = {"protocol": upstream_protocol} if upstream_protocol else {}
        config |= _settings(defaults)
        if gateway.mode:
            config["mesh_gateway"] = gateway
        config |= _settings(overrides.get((peer, name)))
        configs[peer, name] = config
    return configs


def _settings(config: UpstreamConfig | None) -> dict[str, Any]:
    """Return the fields that are set in an upstream's configuration, under the names that proxies use."""
    if config is None:
        return {}
    settings = {
        "envoy_listener_json": config.envoy_listener_json,
        "envoy_cluster_json": config.envoy_cluster_json,
        "protocol": config.protocol,
        "connect_timeout_ms": config.connect_timeout_ms,
        "mesh_gateway": config.mesh_gateway if config.mesh_gateway.mode else None,
        "limits": config.limits,
        "passive_health_check": config.passive_health_check,
        "balance_outbound_connections": config.balance_outbound_connections,
    }
    return {name: value for name, value in settings.items() if value}
