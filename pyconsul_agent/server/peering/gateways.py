"""Presents this cluster's mesh gateways to peers, both as instances of exported services and as dial addresses."""

from __future__ import annotations

from pyconsul_agent.primitives import hostport
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state import catalog, config_entry, health, mesh_exports
from pyconsul_agent.state.config_exports import CHAIN_KINDS
from pyconsul_agent.state.discovery_chain import is_http_like
from pyconsul_agent.state.keys import exact_key, kind_index_name
from pyconsul_agent.state.schema import INDEX_TABLE
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.catalog import ConnectProxyConfig, NodeService, PeeringServiceMeta, ServiceConnect
from pyconsul_agent.structs.config_entry import MeshConfigEntry
from pyconsul_agent.structs.config_kinds import MESH
from pyconsul_agent.structs.discovery_chain import CompiledDiscoveryChain
from pyconsul_agent.structs.health import CheckServiceNode, HealthCheck, best_address
from pyconsul_agent.structs.peering import MESH_GATEWAY_KIND, SIDECAR_SUFFIX
from pyconsul_agent.structs.proxy_rules import CONNECT_PROXY
from pyconsul_agent.structs.slices import run_steps
from pyconsul_agent.wire.peering import exported_server_name
from pyconsul_agent.wire.spiffe import MESH_GATEWAY, Identity

ADDRESSES_MAX = 32
"""The maximum number of server or gateway addresses that are advertised to a dialing peer."""


def mesh_gateways(store: Store, watch: WatchSet) -> list[CheckServiceNode]:
    """Return the registered mesh gateways with their checks."""
    watch.row(INDEX_TABLE, exact_key(kind_index_name(MESH_GATEWAY_KIND)))
    return [
        health.with_checks(store, row) for row in store.tables.services.lookup("kind", exact_key(MESH_GATEWAY_KIND))
    ]


def peers_through_gateways(store: Store) -> bool:
    """Return whether the `mesh` entry sets `PeerThroughMeshGateways`."""
    _, entry = config_entry.get(store, WatchSet(), MESH, MESH)
    return isinstance(entry, MeshConfigEntry) and entry.peering is not None and entry.peering.peer_through_mesh_gateways


def gateway_addresses(store: Store, *, wan: bool) -> tuple[str, ...]:
    """Return `host:port` of the mesh gateways, those with a critical check last."""
    rows = mesh_gateways(store, WatchSet())
    rows.sort(key=lambda row: any(check.status == "critical" for check in row.checks or ()))
    addresses = (best_address(row, wan=wan) for row in rows)
    return tuple(dict.fromkeys(hostport.endpoint(host, port) for host, port in addresses if host and port))[
        :ADDRESSES_MAX
    ]


def exported_proxies(store: Store, watch: WatchSet, peer: str, identity: Identity) -> list[CheckServiceNode]:
    """Return a mesh service as it is exported to a peer: one synthetic sidecar at each mesh gateway's address.

    `identity` is the service's identity. The list is empty for a service that is not in the mesh.
    """
    gateways = mesh_gateways(store, watch)
    chain = _exported_chain(store, watch, identity)
    if chain is None:
        return []
    meta = _peer_meta(chain, peer, identity)
    # compat: Consul reports only the gateway's health, so a peer finds out by failed calls that the service is down.
    outage_checks = () if _has_healthy_instance(store, watch, chain) else (HealthCheck(status="critical"),)
    proxies = []
    for number, row in enumerate(gateways):
        assert row.service is not None
        service = NodeService(
            kind=CONNECT_PROXY,
            id=f"{identity.name}{SIDECAR_SUFFIX}-instance-{number}",
            service=identity.name + SIDECAR_SUFFIX,
            address=row.service.address,
            tagged_addresses=row.service.tagged_addresses,
            port=row.service.port,
            weights=row.service.weights,
            proxy=ConnectProxyConfig(
                destination_service_name=identity.name, destination_service_id=f"{identity.name}-instance-{number}"
            ),
            connect=ServiceConnect(peer_meta=meta),
        )
        proxies.append(replace(row, service=service, checks=(*(row.checks or ()), *outage_checks)))
    return proxies


def _exported_chain(store: Store, watch: WatchSet, identity: Identity) -> CompiledDiscoveryChain | None:
    has_chain = any(config_entry.get(store, watch, kind, identity.name)[1] is not None for kind in CHAIN_KINDS)
    if not has_chain and not run_steps(catalog.instances(store, watch, identity.name, connect=True))[1]:
        return None
    return mesh_exports.local_chain(store, watch, identity.name, identity.datacenter)


def _target_services(chain: CompiledDiscoveryChain) -> list[str]:
    """Return the services that calls from a peer can reach. Failover does not apply to them."""
    resolvers = (node.resolver for node in (chain.nodes or {}).values() if node.resolver is not None)
    return [(chain.targets or {})[resolver.target].service for resolver in resolvers]


def _has_healthy_instance(store: Store, watch: WatchSet, chain: CompiledDiscoveryChain) -> bool:
    return any(
        not any(check.status == "critical" for check in row.checks or ())
        for service in _target_services(chain)
        for row in health.service_nodes(store, watch, service, connect=True)[1]
    )


def _peer_meta(chain: CompiledDiscoveryChain, peer: str, service_identity: Identity) -> PeeringServiceMeta:
    identities = [service_identity, service_identity._replace(name="", role=MESH_GATEWAY)]
    # TLS passes through the gateway, so the caller sees the identity of the chain's target.
    if not is_http_like(chain.protocol):
        identities += [service_identity._replace(name=service) for service in _target_services(chain)]
    return PeeringServiceMeta(
        sni=(exported_server_name(service_identity.name, peer, service_identity.trust_domain),),
        spiffe_id=tuple(dict.fromkeys(identity.uri for identity in identities)),
        protocol=chain.protocol,
    )
