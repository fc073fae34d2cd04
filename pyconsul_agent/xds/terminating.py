"""Builds a terminating gateway's filter chain, routes and cluster for each service, subset and address.

The builders raise ValueError for invalid configuration.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pyconsul_agent.primitives.hostport import is_ip
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.catalog import GatewayService
from pyconsul_agent.structs.config_routing import LoadBalancer
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import clusters, egress, elements, inbound, listeners, outbound, stat_names
from pyconsul_agent.xds.settings import Settings
from pyconsul_agent.xds.snapshot import Destination, ExternalService, ProxySnapshot


class GatewayTarget(Record):
    """A terminating gateway's target: a `subset` of a service's instances, or one `address` of its `Destination`."""

    name: str
    subset: str = ""
    address: str = ""


def gateway_targets(
    snapshot: ProxySnapshot, destination: Destination, report: Callable[[str], None]
) -> list[GatewayTarget]:
    """Return the targets of a linked service, each named by the SNI that selects it."""
    external_service = destination.external
    assert external_service is not None
    addresses = egress.addresses(snapshot, destination.name, external_service.configured, report)
    targets = [GatewayTarget(name, address=address) for name, address in addresses.items()]
    if external_service.instances[""] or not addresses:
        targets += [
            GatewayTarget(server_name(snapshot, destination, subset), subset) for subset in external_service.instances
        ]
    return targets


def server_name(snapshot: ProxySnapshot, destination: Destination, subset: str) -> str:
    """Return the SNI that a sidecar requests. It also names the cluster and the routes."""
    name = f"{destination.name}.default.{snapshot.datacenter}.internal.{snapshot.roots.trust_domain}"
    return f"{subset}.{name}" if subset else name


def filter_chain(snapshot: ProxySnapshot, destination: Destination, target: GatewayTarget) -> Document:
    """Build the filter chain that presents the service's own leaf certificate and enforces its intentions."""
    name = target.name
    stat_prefix = stat_names.service_prefix(destination.name, snapshot.datacenter)
    chain = inbound.filter_chain(snapshot, destination, stat_prefix, cluster=name, routes=name)
    return {**chain, "filter_chain_match": {"server_names": [name]}}


def listener(snapshot: ProxySnapshot, bind_address: tuple[str, str, int], chains: list[Document]) -> Document:
    """Build the listener. It closes connections for unlinked services; its TCP check passes even with no services."""
    name, host, port = bind_address
    if not port:
        raise ValueError("the gateway has no port")
    return listeners.listener(snapshot.service, name, elements.address(host, port), "INBOUND", [*chains, {}])


def routes(snapshot: ProxySnapshot, destination: Destination, target: GatewayTarget) -> Document:
    """Build the routes of an HTTP service. For an instance with a host name, `Host` is rewritten to that name."""
    assert destination.external is not None
    name = target.name
    resolver = destination.external.resolver
    action = {
        "cluster": name,
        "auto_host_rewrite": not (target.address or destination.external.link.disable_auto_host_rewrite),
        "timeout": resolver.request_timeout or None,
        "hash_policy": outbound.hash_policies(resolver.load_balancer),
    }
    return inbound.routes_with_intentions(snapshot, destination, name, action)


def cluster_and_endpoints(
    snapshot: ProxySnapshot, destination: Destination, target: GatewayTarget, report: Callable[[str], None]
) -> tuple[Document, Document | None]:
    """Build a cluster and its endpoints. Host names go inline, since Envoy resolves them only there."""
    external_service = destination.external
    settings = Settings(snapshot.service.proxy.config)
    assert external_service is not None
    name = target.name
    resolver = external_service.resolver
    if external_service.link.sni and not external_service.link.ca_file:
        report(f"service {destination.name}: SNI has no effect without CAFile, so connections to it are not encrypted")
    cluster = {
        "name": name,
        "connect_timeout": resolver.connect_timeout
        or settings.ms_as_ns("connect_timeout_ms")
        or elements.CONNECT_TIMEOUT_NS,
        "outlier_detection": {},
        "common_lb_config": clusters.NO_PANIC_LB_CONFIG,
        "transport_socket": _tls(external_service.link),
        "upstream_connection_options": keepalive(settings),
        **elements.protocol_options(destination.protocol),
        **clusters.load_balancing_fields(resolver.load_balancer or LoadBalancer()),
    }
    if target.address:
        address = elements.address(target.address, external_service.configured.port, by_name=True)
        if is_ip(target.address):
            return {
                **cluster,
                "type": "STATIC",
                "load_assignment": elements.single_endpoint_assignment(name, address),
            }, None
        row = {"endpoint": {"address": address}, "health_status": "HEALTHY"}
        return {**cluster, **_dns_cluster_fields(name, [row], settings, report)}, None
    rows = _endpoints(external_service, target.subset, report)
    if all(is_ip(_host(row)) for row in rows):
        assignment = {"cluster_name": name, "endpoints": [{"lb_endpoints": rows}]}
        return {**cluster, **clusters.eds_fields(settings)}, assignment
    return {**cluster, **_dns_cluster_fields(name, rows, settings, report)}, None


def _endpoints(external_service: ExternalService, subset: str, report: Callable[[str], None]) -> list[Document]:
    if not subset and external_service.resolver.default_subset in external_service.instances:
        subset = external_service.resolver.default_subset
    rule = (external_service.resolver.subsets or {}).get(subset)
    only_passing = rule is not None and rule.only_passing
    return list(
        clusters.lb_endpoints(external_service.instances[subset], report, only_passing=only_passing, by_name=True)
    )


def _host(row: Document) -> str:
    return str(row["endpoint"]["address"]["socket_address"]["address"])


def _dns_cluster_fields(
    name: str, rows: Sequence[Document], settings: Settings, report: Callable[[str], None]
) -> Document:
    """Return the fields of a DNS cluster.

    Logical DNS allows only one host, so as in Consul the first healthy instance with a host name is used.
    """
    is_strict = settings.text("envoy_dns_discovery_type").lower() == "strict_dns"
    if not is_strict:
        if len(rows) > 1:
            report(f"{name}: only one instance with a host name is used, unless envoy_dns_discovery_type is strict_dns")
        rows = [min(rows, key=lambda row: (row["health_status"] != "HEALTHY", is_ip(_host(row))))]
    return {
        "type": "STRICT_DNS" if is_strict else "LOGICAL_DNS",
        "dns_lookup_family": "V4_PREFERRED",
        "load_assignment": {"cluster_name": name, "endpoints": [{"lb_endpoints": rows}]},
    }


def _tls(link: GatewayService) -> Document | None:
    """Return a linked service's TLS socket, using files on the gateway's host. `SNI` must match its certificate."""
    if not link.ca_file:
        return None
    kinds = ("IP_ADDRESS",) if is_ip(link.sni) else ("DNS", "URI") if link.sni else ()
    names = [{"san_type": kind, "matcher": {"exact": link.sni}} for kind in kinds]
    pair = {"certificate_chain": {"filename": link.cert_file}, "private_key": {"filename": link.key_file}}
    context = {
        "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
        "tls_certificates": [pair] if link.cert_file and link.key_file else [],
        "validation_context": {"trusted_ca": {"filename": link.ca_file}, "match_typed_subject_alt_names": names},
    }
    return elements.client_tls(context, link.sni)


def keepalive(settings: Settings) -> Document | None:
    """Return the TCP keep-alive options for a gateway's connections that leave the datacenter."""
    if not settings.flag("envoy_gateway_remote_tcp_enable_keepalive"):
        return None
    names = ("keepalive_time", "keepalive_interval", "keepalive_probes")
    return {"tcp_keepalive": {name: settings.number(f"envoy_gateway_remote_tcp_{name}") or None for name in names}}
