"""Builds the listeners, route tables and secrets of an API gateway.

Certificates are sent as secrets (SDS) rather than inside a listener. Envoy then picks up a renewed certificate without
closing connections, and selects a certificate by the server name that the client asks for.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.structs.api_gateway_rules import route_services
from pyconsul_agent.structs.catalog import Upstream
from pyconsul_agent.structs.config_api_gateway import (
    HEADERS_KB_MAX,
    HIDDEN_KEY,
    APIGatewayListener,
    Certificate,
    FileSystemCertificateConfigEntry,
    HTTPRouteConfigEntry,
    HTTPService,
    Route,
)
from pyconsul_agent.structs.config_effect import unserved_features
from pyconsul_agent.structs.config_entry import GatewayTLSConfig, UpstreamLimits
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import api_routes, elements, listeners, outbound, tls
from pyconsul_agent.xds.ingress import LIMIT_FIELDS
from pyconsul_agent.xds.settings import Settings
from pyconsul_agent.xds.snapshot import APIGateway, ProxySnapshot


class PortListeners(Record):
    """The listeners of a gateway that share a port, and therefore a protocol and a host name, with their routes."""

    number: int
    listeners: Sequence[APIGatewayListener]
    routes: Sequence[Route]

    @property
    def protocol(self) -> str:
        """The port's protocol, either `http` or `tcp`."""
        return self.listeners[0].protocol

    @property
    def has_conflict(self) -> bool:
        """Whether this is a TCP port with several routes, which stays closed."""
        return self.protocol == "tcp" and len(self.routes) > 1


def group_by_port(gateway: APIGateway) -> list[PortListeners]:
    """Group the listeners by port. Routes come oldest first."""
    listeners_by_port: dict[int, list[APIGatewayListener]] = {}
    for listener in gateway.entry.listeners or ():
        listeners_by_port.setdefault(listener.port, []).append(listener)
    ports = []
    for number, same_port_listeners in listeners_by_port.items():
        routes = {route.name: route for listener in same_port_listeners for route in gateway.routes[listener.name]}
        ports.append(
            PortListeners(number, same_port_listeners, sorted(routes.values(), key=lambda route: route.create_index))
        )
    return ports


def route_upstreams(gateway: APIGateway) -> list[Upstream]:
    """Return each service that a route targets, except on ports that a conflict has closed.

    Each service has a single cluster, so the lowest limit among its routes applies.
    """
    limits_by_service: dict[str, list[UpstreamLimits]] = {}
    for port in group_by_port(gateway):
        if port.has_conflict:
            continue
        for service in (backend for route in port.routes for backend in route_services(route)):
            service_limits = limits_by_service.setdefault(service.name, [])
            if isinstance(service, HTTPService) and service.limits is not None:
                service_limits.append(service.limits)
    upstreams = []
    for name, service_limits in limits_by_service.items():
        limits = {}
        for key in LIMIT_FIELDS:
            values = [value for service in service_limits if (value := getattr(service, key))]
            if value := min(values, default=getattr(gateway.entry.defaults, key, None)):
                limits[key] = value
        upstreams.append(Upstream(destination_name=name, config={"limits": limits}))
    return upstreams


def route_table(snapshot: ProxySnapshot, port: PortListeners, report: Callable[[str], None]) -> Document:
    """Build the route table of an HTTP port.

    A port without routes gets an empty table. Its listener is removed, but open connections still use the table.
    """
    routes = [route for route in port.routes if isinstance(route, HTTPRouteConfigEntry)]
    chains = {
        resolved_upstream.upstream.destination_name: resolved_upstream.chain for resolved_upstream in snapshot.upstreams
    }
    hosts = api_routes.virtual_hosts(port.listeners[0], routes, chains, report)
    # Behind a forwarded port, `Host` has a port that the gateway cannot know. A host name with a port needs it, though.
    ignores_port = not any(":" in host["name"] for host in hosts)
    return {"name": str(port.number), "virtual_hosts": hosts, "ignore_port_in_host_matching": ignores_port}


def listeners_and_secrets(
    snapshot: ProxySnapshot, port: PortListeners, file_reload_count: int
) -> tuple[list[Document], list[Document]]:
    """Build the port's listener on each address of the gateway, and its certificates. Raises ValueError."""
    if not port.routes:
        return [], []
    _require_known_fields(snapshot, port)
    forward: Document | None
    if port.protocol == "http":
        name = "http"
        forward = _http_filter(snapshot, port)
    else:
        name, forward = _tcp_filter(snapshot, port)
    certificates = _certificates(snapshot, port)
    if forward is None or certificates is None:
        return [], []
    secrets = [_secret(certificate, file_reload_count) for certificate in certificates]
    chains = [{"filters": [forward], "transport_socket": _transport_socket(snapshot, port, secrets)}]
    hosts = dict.fromkeys(host for _, host, _ in listeners.gateway_addresses(snapshot.service))
    socket_addresses = (elements.address(host, port.number) for host in hosts)
    return [
        listeners.listener(snapshot.service, name, address, "OUTBOUND", chains) for address in socket_addresses
    ], secrets


def _require_known_fields(snapshot: ProxySnapshot, port: PortListeners) -> None:
    """Raise ValueError for a field from a later Consul version.

    It may be a restriction, such as a listener's JWT policy.
    """
    assert snapshot.api_gateway is not None
    unknown_features = unserved_features(replace(snapshot.api_gateway.entry, listeners=tuple(port.listeners)))
    if port.protocol == "tcp":
        unknown_features += [part for route in port.routes for part in unserved_features(route)]
    if unknown_features:
        raise ValueError(f"{unknown_features[0]} cannot be honored, so the port is closed")


def _http_filter(snapshot: ProxySnapshot, port: PortListeners) -> Document:
    sizes = [listener.max_request_headers_kb for listener in port.listeners if listener.max_request_headers_kb]
    if not all(0 < size <= HEADERS_KB_MAX for size in sizes):
        raise ValueError(f"MaxRequestHeadersKB must be between 1 and {HEADERS_KB_MAX}")
    config = {
        **listeners.routes_by_ads(snapshot.service, str(port.number)),
        "max_request_headers_kb": min(sizes, default=None),
        # compat: without this, `/public/../admin` would match a route for `/public/` and reach `/admin`.
        "normalize_path": True,
        # compat: Consul passes on the caller's `X-Forwarded-For` unchanged, so a service cannot trust it.
        "use_remote_address": True,
        "xff_num_trusted_hops": Settings(snapshot.service.proxy.config).number("envoy_gateway_trusted_hops"),
        "preserve_external_request_id": True,
    }
    return listeners.http_filter(snapshot.service, f"ingress_upstream_{port.number}", "http", config)


def _tcp_filter(snapshot: ProxySnapshot, port: PortListeners) -> tuple[str, Document | None]:
    """Return the name of the listener and its filter, which is None while the service's chain is unknown."""
    if port.has_conflict:
        names = ", ".join(route.name for route in port.routes)
        raise ValueError(f"a TCP listener supports only one route, but this one has several: {names}")
    service_names = [service.name for service in route_services(port.routes[0])]
    for resolved_upstream in snapshot.upstreams:
        if resolved_upstream.upstream.destination_name in service_names:
            forward = outbound.tcp_filter(snapshot, resolved_upstream.upstream, resolved_upstream.chain)
            return outbound.upstream_id(resolved_upstream.upstream), forward
    return "", None


def _certificates(snapshot: ProxySnapshot, port: PortListeners) -> list[Certificate] | None:
    """Return the port's certificates, or None while one is being looked up. The port never opens without them."""
    assert snapshot.api_gateway is not None
    certificates_by_reference = snapshot.api_gateway.certificates
    references = dict.fromkeys(
        reference for listener in port.listeners for reference in listener.tls.certificates or ()
    )
    for reference in references:
        if reference not in certificates_by_reference and not snapshot.is_complete:
            return None
        if reference not in certificates_by_reference:
            raise ValueError(f"{reference.kind} {reference.name} is not available")
        if certificates_by_reference[reference].private_key == HIDDEN_KEY:
            raise ValueError(f"the gateway's token is not allowed to read the private key of {reference.name}")
    return [certificates_by_reference[reference] for reference in references]


def _secret(certificate: Certificate, file_reload_count: int) -> Document:
    """Build the secret of a certificate. For files, each `file_reload_count` makes Envoy read them again.

    Envoy watches only for files that are moved into place, so it misses replaced symlinks and overwritten files. It
    also ignores a secret that equals the last one, even if it rejected that one. The path therefore alternates between
    two equivalent forms.
    """
    source = "inline_string"
    chain = certificate.certificate
    if isinstance(certificate, FileSystemCertificateConfigEntry):
        source = "filename"
        if file_reload_count % 2:
            directory, slash, name = chain.rpartition("/")
            chain = f"{directory}{slash}./{name}"
    pair = {"certificate_chain": {source: chain}, "private_key": {source: certificate.private_key}}
    return {"name": f"{certificate.KIND}/{certificate.name}", "tls_certificate": pair}


def _transport_socket(snapshot: ProxySnapshot, port: PortListeners, secrets: Sequence[Document]) -> Document | None:
    """Return the port's TLS socket. As in Consul, TLS settings without a certificate use the gateway's mesh leaf."""
    config, *other_configs = (_tls_config(listener) for listener in port.listeners)
    if any(other_config != config for other_config in other_configs):
        raise ValueError("listeners on the same port must agree on TLS use, TLS versions and cipher suites")
    if not config.enabled:
        return None
    names = [secret["name"] for secret in secrets] or [tls.OWN_LEAF]
    context = {
        "tls_params": tls.parameters(config),
        "alpn_protocols": tls.application_protocols(port.protocol),
        **tls.certificate_fields(snapshot, *names),
    }
    return elements.server_tls(context, is_mutual=False)


def _tls_config(listener: APIGatewayListener) -> GatewayTLSConfig:
    listener_tls = listener.tls
    return GatewayTLSConfig(
        enabled=any(
            (listener_tls.certificates, listener_tls.min_version, listener_tls.max_version, listener_tls.cipher_suites)
        ),
        tls_min_version=listener_tls.min_version,
        tls_max_version=listener_tls.max_version,
        cipher_suites=listener_tls.cipher_suites or None,
    )
