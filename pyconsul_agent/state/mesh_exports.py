"""Finds the services that are exported to cluster peers, and the mesh services that traffic from peers can reach."""

from __future__ import annotations

from pyconsul_agent.errors import RPCError
from pyconsul_agent.state import config_entry
from pyconsul_agent.state.catalog import SERVICES
from pyconsul_agent.state.config_exports import CHAIN_KINDS, consumers
from pyconsul_agent.state.discovery_chain import CompileRequest
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.config_kinds import EXPORTED_SERVICES, WILDCARD, entry_name
from pyconsul_agent.structs.config_peering import ExportedServicesConfigEntry
from pyconsul_agent.structs.discovery_chain import CompiledDiscoveryChain
from pyconsul_agent.structs.peering import SIDECAR_SUFFIX


def is_exportable(service: NodeService) -> bool:
    """Return whether an instance may be exported. Proxies, gateways and the servers themselves never are."""
    return not service.kind and service.service != "consul" and not service.service.endswith(SIDECAR_SUFFIX)


def exports(store: Store, watch: WatchSet, *, with_chains: bool = False) -> tuple[int, dict[str, set[str]]]:
    """Return the index, and the exported services of each peer listed in the `exported-services` entry.

    With `with_chains`, the wildcard also covers services that have only a router, splitter or resolver.
    """
    index, entry = config_entry.get(store, watch, EXPORTED_SERVICES, "default")
    by_peer: dict[str, set[str]] = {}
    if isinstance(entry, ExportedServicesConfigEntry):
        for service in entry.services or ():
            names = {service.name}
            if service.name == WILDCARD:
                watch.table(SERVICES)
                index = max(index, store.index(SERVICES))
                names = {
                    row.service.service
                    for row in store.tables.services.iter_lookup("kind", b"")
                    if is_exportable(row.service)
                }
                names |= chain_names(store, watch) if with_chains else set()
            for consumer in service.consumers or ():
                if consumer.peer:
                    by_peer.setdefault(consumer.peer.lower(), set()).update(names - {"consul"})
    return index, by_peer


def chain_names(store: Store, watch: WatchSet) -> set[str]:
    """Return the services that have a router, splitter or resolver."""
    return {entry_name(entry) for kind in CHAIN_KINDS for entry in config_entry.by_kind(store, watch, kind)[1]}


def local_chain(store: Store, watch: WatchSet, service: str, datacenter: str) -> CompiledDiscoveryChain | None:
    """Return the discovery chain for traffic from a peer, or None if it does not compile or targets the servers."""
    try:
        _, chain = config_entry.discovery_chain(store, watch, CompileRequest(service, datacenter, trust_domain=""))
    except RPCError:  # writes refuse such entries, so they can only come from an old snapshot
        return None
    return None if any(target.service == "consul" for target in (chain.targets or {}).values()) else chain


def calling_peers(store: Store, watch: WatchSet, service: str, datacenter: str) -> tuple[int, set[str]]:
    """Return the index, and the peers that import this service or another one whose chain routes to it."""
    index, entry = config_entry.get(store, watch, EXPORTED_SERVICES, "default")
    peers = consumers(entry, service)
    if entry is not None:
        for name in chain_names(store, watch):
            if (new_peers := consumers(entry, name) - peers) and (chain := local_chain(store, watch, name, datacenter)):
                targets = (chain.targets or {}).values()
                if any(target.service == service and target.datacenter == datacenter for target in targets):
                    peers |= new_peers
    return index, {peer.lower() for peer in peers}
