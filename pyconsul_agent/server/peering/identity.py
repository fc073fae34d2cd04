"""How peers find and recognize this cluster, and the checks on what they say about themselves."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent import hostport, patterns
from pyconsul_agent.env import issuing
from pyconsul_agent.server.core import Core
from pyconsul_agent.state import connect_ca
from pyconsul_agent.state.store import SINGLETON, Store
from pyconsul_agent.structs.connect_ca import trust_domain
from pyconsul_agent.structs.peering import RemoteInfo, TrustBundle

PORT_TAG = "grpc_tls_port"
ROOTS_MAX = 32
ROOT_CHARACTERS_MAX = 16 * 1024
_HOST = patterns.pattern(r"[A-Za-z0-9_.:%-]{1,253}")


def own_bundle(store: Store) -> TrustBundle | None:
    """Return the roots of this cluster's Connect CA, or None while it has none."""
    config = store.tables.ca_config.get(SINGLETON)
    if config is None or connect_ca.active_root(store) is None:
        return None
    roots = tuple(root.root_cert.removesuffix("\n") + "\n" for root in store.tables.ca_roots.scan())
    return TrustBundle(trust_domain=trust_domain(config.cluster_id), root_pems=roots, exported_partition="default")


def server_name(datacenter: str, domain: str) -> str:
    """Return the name in the certificate that the servers show to peers."""
    return f"server.{datacenter}.peering.{domain}"


def own_remote_info(core: Core) -> RemoteInfo:
    """Return what a peer is told about this cluster's place."""
    return RemoteInfo(datacenter=core.config.datacenter)


def own_addresses(core: Core) -> tuple[str, ...]:
    """Return the addresses at which the servers accept peers. One that announces no port is taken to use ours."""
    addresses = []
    for server in core.datacenters.servers_in(core.config.datacenter):
        member = core.lan.member(server.name)
        announced = member.tags.get(PORT_TAG, "") if member is not None else ""
        if announced.isdecimal() or server.is_ours:
            port = int(announced) if announced.isdecimal() else core.config.peering_port
            addresses.append(hostport.endpoint(server.address, port))
    return tuple(sorted(addresses))


def address_problem(address: str) -> str:
    """Return why a text is not `host:port`, or an empty text."""
    host, port = hostport.split(address, 0)
    if not _HOST.fullmatch(host) or not (
        port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65536
    ):
        return f"{address[:100]!r} is not a host with a port, such as 203.0.113.5:8503"
    return ""


def roots_problem(pems: Sequence[str]) -> str:
    """Return why these cannot be the roots of a peer, or an empty text."""
    if not 0 < len(pems) <= ROOTS_MAX or any(len(pem) > ROOT_CHARACTERS_MAX for pem in pems):
        return f"it must have 1 to {ROOTS_MAX} CA certificates of at most {ROOT_CHARACTERS_MAX} characters"
    try:
        for pem in pems:
            issuing.load_certificate(pem)
    except ValueError:
        return "a CA certificate is damaged"
    return ""
