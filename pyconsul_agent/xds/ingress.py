"""Builds the listeners and routes of an ingress gateway. The builders raise ValueError for invalid configuration."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from pyconsul_agent.structs.catalog import GatewayService, Upstream
from pyconsul_agent.structs.config_entry import (
    GatewayTLSConfig,
    IngressGatewayConfigEntry,
    IngressListener,
    IngressService,
    IngressServiceConfig,
)
from pyconsul_agent.structs.config_kinds import WILDCARD
from pyconsul_agent.structs.config_options import GatewayTLSSDSConfig
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import elements, listeners, outbound, tls
from pyconsul_agent.xds.settings import HTTP_PROTOCOLS
from pyconsul_agent.xds.snapshot import ProxySnapshot, ResolvedUpstream

SDS_TIMEOUT_NS = 5_000_000_000
LIMIT_FIELDS = ("max_connections", "max_pending_requests", "max_concurrent_requests")
PASSIVE_CHECK_FIELDS = (
    "interval",
    "max_failures",
    "enforcing_consecutive_5xx",
    "max_ejection_percent",
    "base_ejection_time",
)


def upstream_of(entry: IngressGatewayConfigEntry, link: GatewayService) -> Upstream | None:
    """Return a listener's service as an upstream, or None while the entry and the gateway's services disagree."""
    port_listener = next((listener for listener in entry.listeners or () if listener.port == link.port), None)
    if port_listener is None or (service := _service(port_listener, link.service.name)) is None:
        return None
    sources = (entry.defaults or IngressServiceConfig(), service)
    checks = [source.passive_health_check for source in sources if source.passive_health_check]
    config: dict[str, Any] = {
        "limits": {key: getattr(source, key) for source in sources for key in LIMIT_FIELDS if getattr(source, key)},
        "passive_health_check": {
            key: getattr(check, key) for check in checks for key in PASSIVE_CHECK_FIELDS if getattr(check, key)
        },
    }
    name = link.service.name
    return Upstream(destination_name=name, local_bind_port=link.port, ingress_hosts=service.hosts, config=config)


def _service(listener: IngressListener, name: str) -> IngressService | None:
    by_name = {service.name.lower(): service for service in listener.services or ()}
    return by_name.get(name.lower()) or by_name.get(WILDCARD)


def dns_names(entry: IngressGatewayConfigEntry, datacenter: str, domains: Sequence[str]) -> tuple[str, ...]:
    """Return the DNS names for the gateway's leaf certificate, or none if no listener presents it."""
    entry_listeners = entry.listeners or ()
    if not any(
        tls_config is not None and tls_config.enabled
        for tls_config in (entry.tls, *(listener.tls for listener in entry_listeners))
    ):
        return ()
    wildcard_names = [
        f"*.ingress.{infix}{domain.rstrip('.')}" for domain in domains for infix in ("", f"{datacenter}.")
    ]
    hosts = (
        host for listener in entry_listeners for service in listener.services or () for host in service.hosts or ()
    )
    return tuple(dict.fromkeys([*wildcard_names, *(host.partition(":")[0] for host in hosts if host != WILDCARD)]))


def listener_and_routes(
    snapshot: ProxySnapshot, listener_config: IngressListener, upstreams: Sequence[ResolvedUpstream]
) -> tuple[list[Document], list[Document]]:
    """Build one of the entry's listeners on each of the gateway's addresses, and its route tables."""
    if listener_config.protocol in HTTP_PROTOCOLS:
        name = listener_config.protocol
        chains, tables = _http(snapshot, listener_config, upstreams)
    else:
        name = outbound.upstream_id(upstreams[0].upstream)
        tables = []
        forward = outbound.tcp_filter(snapshot, upstreams[0].upstream, upstreams[0].chain)
        chains = [{"filters": [forward], "transport_socket": _listener_tls(snapshot, listener_config)}]
    hosts = dict.fromkeys(host for _, host, _ in listeners.gateway_addresses(snapshot.service))
    socket_addresses = (elements.address(host, listener_config.port) for host in hosts)
    return [
        listeners.listener(snapshot.service, name, address, "OUTBOUND", chains) for address in socket_addresses
    ], tables


def _http(
    snapshot: ProxySnapshot, listener_config: IngressListener, upstreams: Sequence[ResolvedUpstream]
) -> tuple[list[Document], list[Document]]:
    """Build the HTTP filter chains and routes. Services share them, except those with their own certificate."""
    chains = []
    tables = []
    shared_hosts = []
    domains = _service_domains(upstreams)
    server_names: set[str] = set()
    for resolved_upstream in upstreams:
        name = resolved_upstream.upstream.destination_name
        if not domains[name]:
            continue
        service = _service(listener_config, name) or IngressService()
        host = {
            "name": name,
            "domains": domains[name],
            "routes": outbound.chain_routes(resolved_upstream.chain),
            **elements.header_changes(service),
        }
        if service.tls is None or service.tls.sds is None or not service.tls.sds.cert_resource:
            shared_hosts.append(host)
            continue
        if not service.hosts:
            raise ValueError(f"service {name} has a certificate but no hosts")
        match = {"server_names": _claim_new_hosts((host.partition(":")[0] for host in service.hosts), server_names)}
        if not match["server_names"]:  # a chain without server names would match every connection
            continue
        tables.append({"name": f"{listener_config.port}_{name}", "virtual_hosts": [host]})
        socket = _listener_tls(snapshot, listener_config, service.tls.sds)
        chains.append(
            {
                **_http_chain(snapshot, listener_config, f"{listener_config.port}_{name}", socket),
                "filter_chain_match": match,
            }
        )
    if shared_hosts:
        tables.append({"name": str(listener_config.port), "virtual_hosts": shared_hosts})
        chains.append(
            _http_chain(snapshot, listener_config, str(listener_config.port), _listener_tls(snapshot, listener_config))
        )
    return chains, tables


def _http_chain(
    snapshot: ProxySnapshot, listener_config: IngressListener, routes: str, socket: Document | None
) -> Document:
    config = listeners.routes_by_ads(snapshot.service, routes)
    forward = listeners.http_filter(snapshot.service, f"ingress_upstream_{routes}", listener_config.protocol, config)
    return {"filters": [forward], "transport_socket": socket}


def _service_domains(upstreams: Sequence[ResolvedUpstream]) -> dict[str, list[str]]:
    """Return the domains of each service.

    Envoy rejects a table with a duplicate domain, so an explicit host takes precedence over a derived one. Clients
    include a nondefault port in the host. `*:port` is omitted because it would override other wildcards.
    """
    seen_hosts: set[str] = set()
    definitions = [resolved_upstream.upstream for resolved_upstream in upstreams]
    domains = {
        upstream.destination_name: _claim_new_hosts(upstream.ingress_hosts or (), seen_hosts)
        for upstream in definitions
    }
    for upstream in definitions:
        hosts = upstream.ingress_hosts or (f"{upstream.destination_name}.ingress.*",)
        hosts_with_port = (
            f"{host}:{upstream.local_bind_port}" for host in hosts if ":" not in host and host != WILDCARD
        )
        domains[upstream.destination_name] += _claim_new_hosts([*hosts, *hosts_with_port], seen_hosts)
    return domains


def _claim_new_hosts(hosts: Iterable[str], claimed_hosts: set[str]) -> list[str]:
    """Return the hosts that are not in `claimed_hosts`, ignoring case, and add them to it."""
    new_hosts = []
    for host in hosts:
        if host.lower() not in claimed_hosts:
            claimed_hosts.add(host.lower())
            new_hosts.append(host)
    return new_hosts


def _listener_tls(
    snapshot: ProxySnapshot, listener_config: IngressListener, service_sds: GatewayTLSSDSConfig | None = None
) -> Document | None:
    """Return a listener's TLS socket, using an SDS certificate or else the gateway's leaf, or None without TLS."""
    assert snapshot.ingress is not None
    configs = (listener_config.tls or GatewayTLSConfig(), snapshot.ingress.tls)
    sources = [sds for sds in (service_sds, *(config.sds for config in configs)) if sds is not None]
    cluster = next((source.cluster_name for source in sources if source.cluster_name), "")
    resource = next((source.cert_resource for source in sources if source.cert_resource), "")
    if cluster and resource:
        server = {"envoy_grpc": {"cluster_name": cluster}, "timeout": SDS_TIMEOUT_NS}
        api = {"api_type": "GRPC", "transport_api_version": "V3", "grpc_services": [server]}
        secret = {"name": resource, "sds_config": {"api_config_source": api, "resource_api_version": "V3"}}
        context: Document = {"tls_certificate_sds_secret_configs": [secret]}
    elif cluster or resource:
        raise ValueError("SDS needs both ClusterName and CertResource")
    elif any(config.enabled for config in configs):
        context = tls.certificate_fields(snapshot, tls.OWN_LEAF)
    else:
        return None
    context |= {
        "tls_params": tls.parameters(*configs),
        "alpn_protocols": tls.application_protocols(listener_config.protocol),
    }
    return elements.server_tls(context, is_mutual=False)
