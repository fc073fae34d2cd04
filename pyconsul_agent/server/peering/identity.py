"""Provides the addresses and CA roots that this cluster advertises to peers, and validates those that peers send."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.primitives import hostport, patterns
from pyconsul_agent.runtime.gossip.pool import GossipPool
from pyconsul_agent.server.config import ServerConfig
from pyconsul_agent.server.membership.datacenters import Datacenters
from pyconsul_agent.server.peering.gateways import ADDRESSES_MAX, gateway_addresses, peers_through_gateways
from pyconsul_agent.state import connect_ca
from pyconsul_agent.state.keys import SINGLETON_KEY
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.connect_ca import trust_domain
from pyconsul_agent.structs.peering import PORT_TAG, Peering, TrustBundle
from pyconsul_agent.tls import issuing

ROOTS_MAX = 32
ROOT_CHARACTERS_MAX = 16 * 1024
_HOST_PATTERN = patterns.pattern(r"[A-Za-z0-9_.:%-]{1,253}")


def own_trust_bundle(store: Store) -> TrustBundle | None:
    """Return the roots of this cluster's Connect CA, or None while it has none."""
    config = store.tables.ca_config.get(SINGLETON_KEY)
    if config is None or connect_ca.active_root(store) is None:
        return None
    roots = tuple(root.root_cert.removesuffix("\n") + "\n" for root in store.tables.ca_roots.scan())
    return TrustBundle(trust_domain=trust_domain(config.cluster_id), root_pems=roots, exported_partition="default")


def own_addresses(config: ServerConfig, store: Store, datacenters: Datacenters, pool: GossipPool) -> tuple[str, ...]:
    """Return the addresses that peers should dial: the mesh gateways' if peering uses them, or else the servers'.

    The servers' WAN addresses come first. Their LAN addresses follow, for peers that share a private network with this
    cluster. A server that advertises no peering port is assumed to use the same port as this one.
    """
    if peers_through_gateways(store):
        return gateway_addresses(store, wan=True)
    wan_addresses = []
    lan = []
    for server in datacenters.servers_in(config.datacenter):
        member = pool.member(server.name)
        port_tag = member.tags.get(PORT_TAG, "") if member is not None else ""
        if port_tag.isdecimal() or server.is_ours:
            port = int(port_tag) if port_tag.isdecimal() else config.peering_port
            node = store.tables.nodes.get(fold(server.name))
            tagged_addresses = (node.tagged_addresses if node is not None else None) or {}
            wan_addresses.append(hostport.endpoint(tagged_addresses.get("wan") or server.address, port))
            lan.append(hostport.endpoint(server.address, port))
    return tuple(dict.fromkeys([*sorted(wan_addresses), *sorted(lan)]))[:ADDRESSES_MAX]


def dial_addresses(store: Store, peering: Peering) -> tuple[str, ...]:
    """Return the addresses to try for a peer: the local mesh gateways if peering uses them, then the peer's own."""
    local_gateways = gateway_addresses(store, wan=False) if peers_through_gateways(store) else ()
    return (*local_gateways, *peering.dial_addresses)


def address_problem(address: str) -> str | None:
    """Validate a `host:port` address. Return a description of the problem, or None if it is valid."""
    host, port = hostport.split(address, 0)
    if not _HOST_PATTERN.fullmatch(host) or not (
        port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65536
    ):
        return f"{address[:100]!r} is not a host:port address, such as 203.0.113.5:8503"
    return None


def roots_problem(pems: Sequence[str]) -> str | None:
    """Validate a peer's root certificates. Return a description of the problem, or None if they are valid."""
    if not 0 < len(pems) <= ROOTS_MAX or any(len(pem) > ROOT_CHARACTERS_MAX for pem in pems):
        return f"expected 1 to {ROOTS_MAX} CA certificates of at most {ROOT_CHARACTERS_MAX} characters"
    try:
        for pem in pems:
            issuing.load_certificate(pem)
    except ValueError:
        return "a CA certificate is damaged"
    return None
