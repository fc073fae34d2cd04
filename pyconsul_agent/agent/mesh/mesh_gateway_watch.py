"""Watches a mesh gateway's destinations: local services, other datacenters, cluster peers and their servers."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from pyconsul_agent.agent.cache.reads import DATACENTERS, HEALTH_NODES, CacheType
from pyconsul_agent.agent.mesh.proxy_reads import (
    QUERY_POLL_S,
    LatestResult,
    ProxyReads,
    mesh_subset_filter,
    readable_instances,
)
from pyconsul_agent.agent.mesh.remote_cluster_reads import RemoteClusterReads
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.primitives import hostport
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.catalog import Upstream
from pyconsul_agent.structs.config_kinds import SERVICE_RESOLVER
from pyconsul_agent.structs.config_requests import ConfigEntryQuery
from pyconsul_agent.structs.config_routing import ServiceResolverConfigEntry
from pyconsul_agent.structs.connect_ca import IssuedCert
from pyconsul_agent.structs.discovery_chain import CompiledDiscoveryChain
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.peering import PORT_TAG, SIDECAR_SUFFIX
from pyconsul_agent.structs.requests import DatacentersRequest, DCSpecificRequest, ServiceSpecificRequest
from pyconsul_agent.structs.unsupported import WAN_FEDERATION_KEY, Unsupported
from pyconsul_agent.wire.peering import server_name
from pyconsul_agent.xds import peers
from pyconsul_agent.xds.mesh_gateway import exported_chain
from pyconsul_agent.xds.settings import HTTP_PROTOCOLS
from pyconsul_agent.xds.snapshot import (
    ExportedService,
    Instances,
    MeshRoutes,
    PeeringServers,
    PeerTrust,
    ProxySnapshot,
    ResolvedUpstream,
    RoutedService,
)

SERVICE_LIST = CacheType("catalog-service-list", methods.CATALOG_SERVICE_LIST)
ENTRY_LIST = CacheType("config-entries", methods.CONFIG_ENTRY_LIST)
EXPORTS_CACHE_TYPE = CacheType("exported-peered-services", methods.INTERNAL_EXPORTED_PEERED_SERVICES)
REMOTE_WAIT_S = 5.0
"""How long the first configuration waits for the gateways of a datacenter that does not respond."""
PROXY_FILTER = 'Service.Kind == "connect-proxy"'
FOREVER_S = 365 * 86_400.0


class MeshGatewayWatch:
    """Collects a mesh gateway's routes. `chain_of` reads a discovery chain, and `leaf` the gateway's certificate."""

    def __init__(
        self,
        reads: ProxyReads,
        remote_reads: RemoteClusterReads,
        base_request: DCSpecificRequest,
        *,
        chain_of: Callable[[Upstream], CompiledDiscoveryChain | None],
        leaf: Callable[[], LatestResult[IssuedCert]],
        report_problem: Callable[[str], None],
    ) -> None:
        self._reads = reads
        self._remote_reads = remote_reads
        self._base_request = base_request
        self._chain_of = chain_of
        self._leaf = leaf
        self._report_problem = report_problem

    def snapshot(self, base: ProxySnapshot) -> ProxySnapshot | None:
        """Add the gateway's routes to the `base` snapshot.

        Returns None until the local services and the peers are known.
        """
        if (base.service.meta or {}).get(WAN_FEDERATION_KEY) == "1":
            self._report_problem(Unsupported.WAN_FEDERATION.refusal())
        services = self._read_routed_services()
        peer_trusts = self._remote_reads.trusts()
        usable_trusts, refusals = peer_trusts or ({}, {})
        routes = MeshRoutes(
            services=services or (),
            datacenters=self._datacenter_gateways(),
            peer_domains=sorted({trust.trust_domain for trust in usable_trusts.values()}),
            imports=self._read_imported_instances(usable_trusts),
            peering_servers=self._peering_servers(base),
        )
        exports = [] if peer_trusts is None else self._read_exported_services(usable_trusts, refusals)
        leaf = None
        if exports_needing_leaf := [export for export in exports if export.resolved.chain.protocol in HTTP_PROTOCOLS]:
            leaf_result = self._leaf()
            leaf = None if leaf_result.is_denied else leaf_result.value
            names = ", ".join(export.resolved.chain.service_name for export in exports_needing_leaf)
            if leaf_result.is_denied:
                self._report_problem(f'peers cannot call {names}: for HTTP, the gateway\'s token needs mesh = "write"')
                exports = [export for export in exports if export.resolved.chain.protocol not in HTTP_PROTOCOLS]
            elif leaf is None and not leaf_result.is_pending:
                # The exports stay, because a running Envoy still has the certificate from before the agent restarted.
                self._report_problem(
                    f"the CA has not signed the gateway's certificate, which peers need to call {names}"
                )
        if services is None or peer_trusts is None:
            return None
        return replace(base, leaf=leaf, mesh_routes=replace(routes, exports=exports))

    def _service_names(self, peer: str = "") -> list[str] | None:
        description = f"services of peer {peer}" if peer else "services"
        result = self._reads.cached(description, SERVICE_LIST, replace(self._base_request, peer_name=peer))
        return None if result.value is None else [service.name for service in result.value.services or ()]

    def _instances(self, name: str, condition: str = "", *, connect: bool = True) -> tuple[CheckServiceNode, ...]:
        request = ServiceSpecificRequest(
            datacenter=self._base_request.datacenter,
            token=self._base_request.token,
            service_name=name,
            filter=condition,
            connect=connect,
        )
        return readable_instances(self._reads.cached(f"instances of {name}", HEALTH_NODES, request))

    def _read_routed_services(self) -> list[RoutedService] | None:
        request = ConfigEntryQuery(
            datacenter=self._base_request.datacenter, token=self._base_request.token, kind=SERVICE_RESOLVER
        )
        names = self._service_names()
        entries = self._reads.cached("service resolvers", ENTRY_LIST, request).value
        if names is None or entries is None:
            return None
        resolvers = {
            entry.name.lower(): entry
            for entry in entries.entries or ()
            if isinstance(entry, ServiceResolverConfigEntry)
        }
        services = []
        for name in self._mesh_service_names(names):
            if not (all_instances := self._instances(name)):
                continue
            resolver = resolvers.get(name.lower(), ServiceResolverConfigEntry())
            subsets = {
                key: self._instances(name, mesh_subset_filter(rule.filter))
                for key, rule in (resolver.subsets or {}).items()
            }
            services.append(RoutedService(name, resolver, {"": all_instances, **subsets}))
        return services

    def _mesh_service_names(self, names: list[str]) -> list[str]:
        """Return the services that may be in the mesh. Some have only a proxy, and so no name in the catalog."""
        destinations = set(names)
        for name in names:
            if name.endswith(SIDECAR_SUFFIX) and name.removesuffix(SIDECAR_SUFFIX) in destinations:
                destinations.remove(name)  # the usual sidecar, which needs no watch of its own
            elif not self._instances(name):
                proxies = (row.service for row in self._instances(name, PROXY_FILTER, connect=False))
                destinations.update(proxy.proxy.destination_service_name for proxy in proxies if proxy is not None)
        return sorted(destinations)

    def _datacenter_gateways(self) -> Instances:
        request = DatacentersRequest(token=self._base_request.token, max_age=duration(QUERY_POLL_S / 2))
        names = self._reads.poll("datacenters", DATACENTERS, request).value or ()
        is_waiting = not self._reads.follow("start", "start", _wait_out_startup, is_needed=False).value
        remote_datacenters = (name for name in names if name != self._base_request.datacenter)
        return {name: self._remote_reads.gateways(name, is_needed=is_waiting) or () for name in remote_datacenters}

    def _read_imported_instances(self, trusts: Mapping[str, PeerTrust]) -> Instances:
        instances_by_sni = {}
        for peer, trust in trusts.items():
            for name in self._service_names(peer) or ():
                if name.endswith(SIDECAR_SUFFIX):
                    instances = self._remote_reads.imported_instances(peer, name.removesuffix(SIDECAR_SUFFIX)) or ()
                    if (meta := peers.imported_meta(instances, trust)) is not None and meta.sni:
                        instances_by_sni[meta.sni[0]] = instances
        return instances_by_sni

    def _read_exported_services(
        self, usable_peers: Mapping[str, PeerTrust], refusals: Mapping[str, str]
    ) -> list[ExportedService]:
        reply = self._reads.cached("exported services", EXPORTS_CACHE_TYPE, self._base_request).value
        trusts_by_service: dict[str, dict[str, PeerTrust]] = {}
        for peer, names in sorted(((reply.services if reply else None) or {}).items()):
            if peer.lower() not in usable_peers:
                self._report_problem(f"exports to peer {peer}: {refusals.get(peer.lower(), peers.NO_BUNDLE_MESSAGE)}")
                continue
            for service_name in names or ():
                trusts_by_service.setdefault(service_name.name, {})[peer] = usable_peers[peer.lower()]
        exports = []
        for name, trusts in sorted(trusts_by_service.items()):
            try:
                if (upstream := self._resolve_export(name)) is not None:
                    exports.append(ExportedService(upstream, trusts))
            except ValueError as error:
                self._report_problem(f"exported service {name}: {error}")
        return exports

    def _resolve_export(self, name: str) -> ResolvedUpstream | None:
        """Resolve an exported service, or return None if its discovery chain is not known yet. Raises ValueError."""
        upstream = Upstream(destination_name=name)
        if (chain := self._chain_of(upstream)) is None:
            return None
        chain = exported_chain(chain)
        targets = (chain.targets or {}).items()
        return ResolvedUpstream(
            upstream,
            chain,
            {key: self._instances(target.service, mesh_subset_filter(target.subset.filter)) for key, target in targets},
        )

    def _peering_servers(self, base: ProxySnapshot) -> dict[str, PeeringServers]:
        """Return this cluster's servers and those of the peers that it dials, keyed by TLS server name."""
        if base.mesh.peering is None or not base.mesh.peering.peer_through_mesh_gateways:
            return {}
        servers_by_name = {}
        result = self._remote_reads.peerings()
        if result.is_denied:
            self._report_problem(
                'this cluster cannot dial its peers through the gateway: its token needs peering = "read"'
            )
        for peering in sorted(result.value.peerings or () if result.value else (), key=lambda row: row.modify_index):
            if addresses := _parse_addresses(peering.dial_addresses):
                servers_by_name[peering.peer_server_name.lower()] = PeeringServers(addresses, is_remote=True)
        local_addresses = [
            hostport.endpoint(row.node.address, int(port))
            for row in self._instances("consul", connect=False)
            if row.node and row.service and (port := (row.service.meta or {}).get(PORT_TAG, "")).isdecimal()
            if not any(check.status == "critical" for check in row.checks or ())
        ]
        name = server_name(base.datacenter, base.roots.trust_domain).lower()
        return servers_by_name | {name: PeeringServers(_parse_addresses(tuple(local_addresses)), is_remote=False)}


def _parse_addresses(addresses: tuple[str, ...]) -> list[tuple[str, int]]:
    host_ports = (hostport.split(address, 0) for address in sorted(set(addresses)))
    return [(host, int(port)) for host, port in host_ports if host and port.isdecimal() and 0 < int(port) < 2**16]


async def _wait_out_startup(last_value: bool | None) -> bool:
    await sleep(FOREVER_S if last_value else REMOTE_WAIT_S)
    return True
