"""Finds peer names that the configuration refers to but that match no peering."""

from __future__ import annotations

from collections.abc import Iterator

from pyconsul_agent.state.config_entry import entry_key
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.config_kinds import EXPORTED_SERVICES
from pyconsul_agent.structs.proxy_rules import CONNECT_PROXY


def unknown_peers(store: Store, known_peers: set[str]) -> dict[str, str]:
    """Return each unknown peer name, with a description of the first reference to it."""
    referrers_by_peer: dict[str, str] = {}
    for peer, referrer in _peer_references(store):
        if peer and peer.lower() not in known_peers:
            referrers_by_peer.setdefault(peer, referrer)
    return referrers_by_peer


def _peer_references(store: Store) -> Iterator[tuple[str, str]]:
    tables = store.tables
    for service in getattr(tables.config_entries.get(entry_key(EXPORTED_SERVICES, "default")), "services", None) or ():
        yield from ((consumer.peer, f"The export of {service.name}") for consumer in service.consumers or ())
    for row in tables.services.iter_lookup("kind", CONNECT_PROXY.encode()):
        for upstream in row.service.proxy.upstreams or ():
            yield upstream.destination_peer, f"An upstream of {row.service.service}"
    for query in tables.prepared_queries.scan():
        for target in query.service.failover.targets or ():
            yield target.peer, f"The failover of a prepared query for {query.service.service}"
