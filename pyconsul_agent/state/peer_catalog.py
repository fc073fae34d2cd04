"""Exposes one cluster peer's rows as a separate store, so that all catalog queries work on them."""

from __future__ import annotations

from typing import Any, cast

from pyconsul_agent.state.keys import exact_key, peer_index_name, peer_key
from pyconsul_agent.state.schema import INDEX_TABLE, Tables
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import Table
from pyconsul_agent.state.watch import IMPORTED_TABLE_PREFIX, WatchSet
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT, Steps, in_slices

CATALOG_TABLES = ("nodes", "services", "checks")
_EMPTY_TABLES = Tables()


class _PeerRows[RowT]:
    """A read-only view of a `Table`, limited to the rows whose keys start with a peer's prefix."""

    def __init__(self, table: Table[RowT], prefix: bytes) -> None:
        self._table = table
        self._prefix = prefix

    @property
    def rows(self) -> dict[bytes, RowT]:
        return {key.removeprefix(self._prefix): self._table.rows[key] for key in self._table.keys(self._prefix)}

    def get(self, key: bytes) -> RowT | None:
        return self._table.get(self._prefix + key)

    def scan(self, prefix: bytes = b"") -> list[RowT]:
        return self._table.scan(self._prefix + prefix)

    def scan_in_steps(self, prefix: bytes = b"") -> Steps[list[RowT]]:
        return self._table.scan_in_steps(self._prefix + prefix)

    def first(self, index: str, key: bytes) -> RowT | None:
        return self._table.first(index, self._prefix + key)

    def lookup(self, index: str, key: bytes) -> list[RowT]:
        return self._table.lookup(index, self._prefix + key)

    def lookup_in_steps(self, index: str, key: bytes) -> Steps[list[RowT]]:
        return self._table.lookup_in_steps(index, self._prefix + key)


class _PeerTables:
    """A substitute for `Tables`. Local gateways and config entries do not apply to a peer, so they appear empty."""

    def __init__(self, tables: Tables, peer: str, *, is_hidden: bool) -> None:
        source = _EMPTY_TABLES if is_hidden else tables
        prefix = peer_key(peer, "")
        self.nodes = _PeerRows(source.imported_nodes, prefix)
        self.services = _PeerRows(source.imported_services, prefix)
        self.checks = _PeerRows(source.imported_checks, prefix)
        self.index = tables.index
        self.system_metadata = tables.system_metadata

    def __getattr__(self, name: str) -> Any:
        return getattr(_EMPTY_TABLES, name)


class _PeerStore:
    """The part of the `Store` interface that queries use."""

    hidden_services: frozenset[str] = frozenset()

    def __init__(self, store: Store, peer: str, *, is_hidden: bool) -> None:
        self.tables = _PeerTables(store.tables, peer, is_hidden=is_hidden)
        self._store = store
        self._peer = peer

    def index(self, *names: str) -> int:
        return self._store.index(*(peer_index_name(self._peer, name) for name in names))


def peer_catalog(store: Store, peer: str, *, is_hidden: bool = False) -> Store:
    """Return a peer's rows as a store for reading. With `is_hidden` it has no rows, but the same indexes."""
    return cast(Store, _PeerStore(store, peer, is_hidden=is_hidden))


def watch_at_peer(watch: WatchSet, peer: str, peer_watch: WatchSet) -> None:
    """Copy the watches that a `peer_catalog` query recorded in `peer_watch` to `watch`, using the real table keys."""
    for watched_keys, note in ((peer_watch.rows, watch.row), (peer_watch.prefixes, watch.prefix)):
        for table, key in watched_keys:
            if table == INDEX_TABLE:
                note(table, exact_key(peer_index_name(peer, "")) + key)
            elif table.partition(".")[0] in CATALOG_TABLES:
                note(IMPORTED_TABLE_PREFIX + table, peer_key(peer, "") + key)


def imported_names(store: Store, watch: WatchSet, peer: str) -> Steps[tuple[int, tuple[str, ...]]]:
    """Return the index and the sorted names of a peer's imported services, without their sidecar proxies."""
    index_name = peer_index_name(peer, "services")
    watch.row(INDEX_TABLE, exact_key(index_name))
    rows = yield from store.tables.imported_services.lookup_in_steps("kind", peer_key(peer, ""))
    names = yield from in_slices(rows, lambda part: {row.service.service for row in part}, LARGE_ROW_COUNT)
    return store.index(index_name), tuple(sorted(set(names)))


def has_imports(tables: Tables, peer: str) -> bool:
    """Return whether any row was imported from a peer. Every service and check has a node."""
    return tables.imported_nodes.has_prefix(peer_key(peer, ""))
