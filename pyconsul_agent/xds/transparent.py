"""Transparent mode: the listener to which a service's connections are redirected, and permissive mutual TLS.

The listener chooses a filter chain by the address that the application dialed. Envoy rejects a listener in which two
chains match the same connections, so each address goes to the first upstream that claims it.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterable, Iterator, Sequence

from pyconsul_agent.primitives.hostport import is_ip
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.central_config import OUTBOUND_PORT, TRANSPARENT
from pyconsul_agent.structs.config_kinds import TERMINATING_GATEWAY
from pyconsul_agent.structs.discovery_chain import DiscoveryTarget
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.proxy_rules import LOOPBACK
from pyconsul_agent.structs.virtual_ip import VIRTUAL_TAG
from pyconsul_agent.wire.spiffe import Identity
from pyconsul_agent.wire.xds import CLUSTERS, ENDPOINTS, ROUTES, Document
from pyconsul_agent.xds import egress, elements, listeners, outbound, stat_names, tls
from pyconsul_agent.xds.settings import HTTP_PROTOCOLS, Settings
from pyconsul_agent.xds.snapshot import Egress, InferredUpstream, ProxySnapshot

OUTBOUND = "outbound_listener"
PASS_THROUGH = "original-destination"  # noqa: S105 -- a cluster name
PERMISSIVE_LISTENER_NAME = "permissive_public_listener"
PLATFORM_TAG = "virtual"
"""The tagged address in which a platform such as Kubernetes registers its own IP for a service."""
CLIENT_HELLO_TIMEOUT_NS = 2_000_000_000
"""How long Envoy waits for a TLS handshake before it treats a connection as one without a server name."""
ORIGINAL_DESTINATION = elements.extension(
    "envoy.filters.listener.original_dst", "envoy.extensions.filters.listener.original_dst.v3.OriginalDst", {}
)


class OutboundListener:
    """Collects the filter chains of a transparent sidecar's outbound listener.

    `add_resource` receives the clusters, endpoints and routes that they need, by type.

    The methods raise ValueError for invalid configuration.
    """

    def __init__(
        self,
        snapshot: ProxySnapshot,
        add_resource: Callable[[str, Document], None],
        report_problem: Callable[[str], None],
    ) -> None:
        self._snapshot = snapshot
        self._service = snapshot.service
        self._add_resource = add_resource
        self._report_problem = report_problem
        self._address_owners: dict[tuple[str, int], str] = {}
        """The upstream that has claimed each address and port. Port 0 means all ports."""
        self._address_chains: list[Document] = []
        self._port_chains: list[Document] = []
        self._http_hosts: dict[int, list[tuple[str, str]]] = {}
        self._http_protocols: dict[int, str] = {}

    def add_upstreams(self, upstreams: Sequence[tuple[InferredUpstream, Document]]) -> None:
        """Match the virtual IPs of each upstream, which is given with its network filter.

        Addresses from the servers' table come first, because any registration can have any tagged address.
        """
        names = [outbound.upstream_id(upstream.resolved.upstream) for upstream, _ in upstreams]
        assigned_ips = [
            self._claim_ips(name, _assigned_ips(upstream)) for name, (upstream, _) in zip(names, upstreams, strict=True)
        ]
        for name, own_ips, (inferred_upstream, forward) in zip(names, assigned_ips, upstreams, strict=True):
            tagged_ips = _tagged_ips(inferred_upstream)
            if addresses := own_ips | self._claim_ips(name, tagged_ips):
                self._address_chains.append(_chain_for_addresses(addresses, [forward]))
            elif not tagged_ips and _needs_virtual_ip(inferred_upstream):
                self._report_problem(f"upstream {name} has no virtual IP: all servers must support them")

    def add_direct(self) -> None:
        """Match the instances that may be dialed directly.

        If two instances share an address, the newest registration wins.
        """
        newest_by_address: dict[str, tuple[int, DiscoveryTarget]] = {}
        for address, index, target in _direct_instances(self._snapshot):
            if address not in newest_by_address or index > newest_by_address[address][0]:
                newest_by_address[address] = index, target
        ips_by_service: dict[str, list[str]] = {}
        for address, (_, target) in newest_by_address.items():
            ips_by_service.setdefault(target.service, []).append(address)
        for service, ips in sorted(ips_by_service.items()):
            if addresses := self._claim_ips(service, ips):
                cluster = self._direct_cluster(newest_by_address[ips[0]][1])
                self._add_resource(CLUSTERS, cluster)
                prefix = stat_names.service_prefix(service, self._snapshot.datacenter)
                forward = listeners.tcp_filter(self._service, prefix, cluster["name"])
                self._address_chains.append(_chain_for_addresses(addresses, [forward]))

    def add_egress(self, egress_target: Egress) -> None:
        """Match a destination: for TCP by IP address or TLS server name, and for HTTP by the `Host` header."""
        port = egress_target.destination.port
        for name, address in egress.addresses(
            self._snapshot, egress_target.name, egress_target.destination, self._report_problem
        ).items():
            if not self._is_claimed_by(f"{egress_target.name} (destination)", _normalize_ip(address) or address, port):
                continue
            self._add_resource(CLUSTERS, egress.cluster(self._snapshot, egress_target, name))
            self._add_resource(ENDPOINTS, egress.endpoints(egress_target, name, self._report_problem))
            if egress_target.protocol in HTTP_PROTOCOLS:
                self._http_hosts.setdefault(port, []).append((address, name))
                self._http_protocols.setdefault(port, egress_target.protocol)
                continue
            match: Document
            match = {"prefix_ranges": _prefix_ranges([address])} if is_ip(address) else {"server_names": [address]}
            forward = listeners.tcp_filter(self._service, f"upstream.{name}", name)
            self._port_chains.append({"filter_chain_match": {**match, "destination_port": port}, "filters": [forward]})

    def finish(self, *, passes_through: bool) -> Document | None:
        """Return the listener, or None if it would refuse every connection.

        compat: Envoy selects chains by port first and never backtracks. So the chains of services are repeated for each
        port of a destination. In Consul, a destination makes its port unusable for calls to virtual IPs.
        """
        port_chains = [*self._port_chains, *map(self._http_chain, sorted(self._http_hosts))]
        by_address = list(self._address_chains)
        if passes_through and (LOOPBACK, 0) not in self._address_owners:
            # compat: a connection to the listener's own address would loop back to the listener forever.
            by_address.append(_chain_for_addresses([LOOPBACK], []))
        ports = sorted({chain["filter_chain_match"]["destination_port"] for chain in port_chains})
        chains = [
            *by_address,
            *port_chains,
            *(_restrict_to_port(chain, port) for port in ports for chain in by_address),
        ]
        if not chains:
            return None
        port = self._service.proxy.transparent_proxy.outbound_listener_port or OUTBOUND_PORT
        listener = listeners.listener(self._service, OUTBOUND, elements.address(LOOPBACK, port), "OUTBOUND", chains)
        listener |= _inspector_fields(port_chains)
        if passes_through:
            self._add_resource(CLUSTERS, _original_dst_cluster(PASS_THROUGH, elements.CONNECT_TIMEOUT_NS))
            forward = listeners.tcp_filter(self._service, f"upstream.{PASS_THROUGH}", PASS_THROUGH)
            listener["default_filter_chain"] = {"filters": [forward]}
        return listener

    def _claim_ips(self, name: str, addresses: Iterable[str]) -> set[str]:
        """Return the IP addresses that no other upstream has claimed."""
        valid_ips = sorted({_normalize_ip(address) for address in addresses} - {""})
        return {address for address in valid_ips if self._is_claimed_by(name, address, 0)}

    def _is_claimed_by(self, name: str, address: str, port: int) -> bool:
        owner = self._address_owners.get((address, 0)) or self._address_owners.setdefault((address, port), name)
        if owner != name:
            self._report_problem(f"upstream {name}: calls to {address} go to {owner}, which has the same address")
        return owner == name

    def _direct_cluster(self, target: DiscoveryTarget) -> Document:
        domain = self._snapshot.roots.trust_domain
        datacenter = self._snapshot.datacenter
        sni = f"{target.service}.default.{datacenter}.internal.{domain}"
        cluster = _original_dst_cluster(f"passthrough~{sni}", target.connect_timeout or elements.CONNECT_TIMEOUT_NS)
        identity = Identity(domain, datacenter, target.service)
        return {**cluster, "transport_socket": tls.outbound_socket(self._snapshot, [identity.uri], sni)}

    def _http_chain(self, port: int) -> Document:
        name = egress.server_name(self._snapshot, "~http", str(port))
        self._add_resource(ROUTES, egress.routes(name, port, self._http_hosts[port]))
        source = listeners.routes_by_ads(self._service, name)
        forward = listeners.http_filter(self._service, f"upstream.{name}", self._http_protocols[port], source)
        return {"filter_chain_match": {"destination_port": port}, "filters": [forward]}


def _normalize_ip(address: str) -> str:
    """Return an IP address in its canonical form, or an empty string for anything that Envoy cannot match."""
    if not is_ip(address) or "%" in address:
        return ""
    return str(ipaddress.ip_address(address))


def _prefix_ranges(addresses: Iterable[str]) -> list[Document]:
    return [{"address_prefix": address, "prefix_len": 128 if ":" in address else 32} for address in sorted(addresses)]


def _chain_for_addresses(addresses: Iterable[str], filters: list[Document]) -> Document:
    return {"filter_chain_match": {"prefix_ranges": _prefix_ranges(addresses)}, "filters": filters}


def _restrict_to_port(chain: Document, port: int) -> Document:
    return {**chain, "filter_chain_match": {**chain["filter_chain_match"], "destination_port": port}}


def _original_dst_cluster(name: str, connect_timeout_ns: int) -> Document:
    return {
        "name": name,
        "type": "ORIGINAL_DST",
        "lb_policy": "CLUSTER_PROVIDED",
        "connect_timeout": connect_timeout_ns,
    }


def _inspector_fields(chains: Iterable[Document]) -> Document:
    """Return the listener's fields that recover the dialed address, and the server name where a chain needs it.

    compat: Consul waits for a TLS handshake on every port, which stalls protocols in which the server speaks first.
    """
    matches = (chain["filter_chain_match"] for chain in chains)
    ports = sorted({match["destination_port"] for match in matches if "server_names" in match})
    if not ports:
        return {"listener_filters": [ORIGINAL_DESTINATION]}
    rules = [{"destination_port_range": {"start": port, "end": port + 1}} for port in ports]
    any_rule = rules[0] if len(rules) == 1 else {"or_match": {"rules": rules}}
    return {
        "listener_filters": [
            ORIGINAL_DESTINATION,
            {**listeners.TLS_INSPECTOR, "filter_disabled": {"not_match": any_rule}},
        ],
        "listener_filters_timeout": CLIENT_HELLO_TIMEOUT_NS,
        "continue_on_listener_filters_timeout": True,
    }


def _assigned_ips(upstream: InferredUpstream) -> list[str]:
    chain = upstream.resolved.chain
    return [*(chain.auto_virtual_ips or ()), *(chain.manual_virtual_ips or ())]


def _tagged_ips(upstream: InferredUpstream) -> set[str]:
    """Return the virtual IPs in registrations.

    A `consul-virtual` address can be outdated, so the discovery chain's address replaces it.
    """
    ips = set()
    for service in (row.service for row in upstream.instances if row.service is not None):
        is_gateway = service.kind == TERMINATING_GATEWAY
        tags = [] if is_gateway else [PLATFORM_TAG]
        if not upstream.resolved.chain.auto_virtual_ips:
            tags.append(f"{VIRTUAL_TAG}:{upstream.resolved.upstream.destination_name}" if is_gateway else VIRTUAL_TAG)
        ips |= {address.address for tag, address in (service.tagged_addresses or {}).items() if tag in tags}
    return ips


def _needs_virtual_ip(upstream: InferredUpstream) -> bool:
    """Return whether the service has an instance in the mesh that cannot be dialed directly."""
    services = (row.service for row in upstream.instances if row.service is not None)
    return any(
        not service.proxy.transparent_proxy.dialed_directly
        for service in services
        if service.kind != TERMINATING_GATEWAY
    )


def _local_targets(snapshot: ProxySnapshot) -> Iterator[tuple[DiscoveryTarget, Sequence[CheckServiceNode]]]:
    """Yield the targets of the allowed upstreams in this datacenter with their instances.

    An inferred upstream also counts as a target itself, because its chain may lead to another service or to a subset.
    """
    assert snapshot.transparent is not None
    inferred_upstreams = snapshot.transparent.upstreams
    explicit_upstreams = [
        resolved_upstream
        for resolved_upstream in snapshot.upstreams
        if resolved_upstream.upstream.destination_name in snapshot.transparent.allowed
    ]
    for resolved_upstream in (*(upstream.resolved for upstream in inferred_upstreams), *explicit_upstreams):
        for target in (resolved_upstream.chain.targets or {}).values():
            if not (target.peer or target.external) and target.datacenter == snapshot.datacenter:
                yield target, resolved_upstream.instances.get(target.id, ())
    for upstream in inferred_upstreams:
        if not upstream.resolved.upstream.destination_peer:
            yield DiscoveryTarget(service=upstream.resolved.upstream.destination_name), upstream.instances


def _direct_instances(snapshot: ProxySnapshot) -> Iterator[tuple[str, int, DiscoveryTarget]]:
    """Yield the address, the ModifyIndex and the target of each instance with `DialedDirectly`."""
    for target, instances in _local_targets(snapshot):
        is_central = target.transparent_proxy is not None and target.transparent_proxy.dialed_directly
        for row in instances:
            if row.node is None or row.service is None or row.service.kind == TERMINATING_GATEWAY:
                continue
            if is_central or row.service.proxy.transparent_proxy.dialed_directly:
                yield row.service.address or row.node.address, row.service.modify_index, target


# --- permissive mutual TLS ------------------------------------------------------------------------------------


def is_permissive(service: NodeService) -> bool:
    """Return whether the public listener admits plain connections that were redirected from the service's port."""
    proxy = service.proxy
    return proxy.mode == TRANSPARENT and proxy.mutual_tls_mode == "permissive" and proxy.local_service_port > 0


def with_plaintext_chain(service: NodeService, listener: Document, cluster: str) -> Document:
    """Return the public listener with a chain that has neither TLS nor intentions. Raises ValueError."""
    port = service.proxy.local_service_port
    if Settings(service.proxy.config).text("envoy_public_listener_json"):
        raise ValueError("permissive mode does not apply to envoy_public_listener_json, so only mutual TLS is accepted")
    if port == listener["address"]["socket_address"]["port_value"]:
        raise ValueError(f"the service and its proxy both have port {port}, so only mutual TLS is accepted")
    forward = listeners.tcp_filter(service, PERMISSIVE_LISTENER_NAME, cluster)
    plaintext_chain = {"filter_chain_match": {"destination_port": port}, "filters": [forward]}
    return {
        **listener,
        "filter_chains": [*listener["filter_chains"], plaintext_chain],
        "listener_filters": [ORIGINAL_DESTINATION],
    }


def plaintext_chains(listener: Document) -> list[Document]:
    """Return the chains that `with_plaintext_chain` has added. Like intentions, they decide who may connect."""
    return [
        chain
        for chain in listener.get("filter_chains", ())
        if any(
            envoy_filter.get("typed_config", {}).get("stat_prefix") == PERMISSIVE_LISTENER_NAME
            for envoy_filter in chain.get("filters", ())
        )
    ]
