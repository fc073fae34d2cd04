"""A view of the state store that omits the rows a caller may not read.

Reads run on such a view, so hidden rows cannot affect filters, sorting, limits or error messages. If the caller may not
read any row of a table, the table is not scanned at all.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property, lru_cache
from typing import Any, cast

from pyconsul_agent.acl import visible
from pyconsul_agent.acl.authorizer import MANAGE_ALL, Authorizer
from pyconsul_agent.acl.rules import READ
from pyconsul_agent.primitives.record import set_frozen_fields
from pyconsul_agent.state.config_entry import entry_key
from pyconsul_agent.state.peer_catalog import has_imports, peer_catalog, watch_at_peer
from pyconsul_agent.state.read_log import TableReads
from pyconsul_agent.state.schema import ServiceRow, Tables
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import Table
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.catalog import GatewayService
from pyconsul_agent.structs.config_kinds import ConfigEntry
from pyconsul_agent.structs.federation import FederationState
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.requests import QueryMeta
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT, Steps, in_slices, run_steps

AUTHORIZERS_MAX = 1024
_NO_ROWS = Tables()


class VisibleRows[RowT]:
    """The read-only part of a `Table`, without the rows that `can_see` rejects.

    `hides_all` means that it rejects all rows.

    Every method must use the table, even if it is blind. `QueryCache` would otherwise take the empty result for a
    complete one, and share it with other callers.
    """

    def __init__(
        self, view: View, table: Table[RowT], can_see: Callable[[Authorizer, RowT], bool], hides_all: bool
    ) -> None:
        self._view = view
        self._table = table
        self._can_see = can_see
        self._hides_all = hides_all

    @property
    def rows(self) -> dict[bytes, RowT]:
        """The visible rows by primary key. Rows omitted here do not mark the reply as filtered."""
        authorizer = self._view.authorizer
        rows = self._table.rows
        return {} if self._hides_all else {key: row for key, row in rows.items() if self._can_see(authorizer, row)}

    def get(self, key: bytes) -> RowT | None:
        row = self._table.get(key)
        return row if row is not None and self._visible_rows([row]) else None

    def scan(self, prefix: bytes = b"") -> list[RowT]:
        return run_steps(self.scan_in_steps(prefix))

    def lookup(self, index: str, key: bytes) -> list[RowT]:
        return run_steps(self.lookup_in_steps(index, key))

    def scan_in_steps(self, prefix: bytes = b"") -> Steps[list[RowT]]:
        if self._hides_all_under(prefix):
            self._view.has_hidden |= self._table.has_prefix(prefix)
            return []
        return (
            yield from in_slices((yield from self._table.scan_in_steps(prefix)), self._visible_rows, LARGE_ROW_COUNT)
        )

    def lookup_in_steps(self, index: str, key: bytes) -> Steps[list[RowT]]:
        return in_slices(self._lookup_candidates(index, key), self._visible_rows, LARGE_ROW_COUNT)

    def _lookup_candidates(self, index: str, key: bytes) -> list[RowT]:
        if not self._hides_all:
            return self._table.lookup(index, key)
        first_row = self._table.first(index, key)
        return [] if first_row is None else [first_row]

    def _hides_all_under(self, prefix: bytes) -> bool:
        return self._hides_all

    def _visible_rows(self, rows: Sequence[RowT]) -> list[RowT]:
        authorizer = self._view.authorizer
        can_see = self._can_see
        visible_rows = [row for row in rows if can_see(authorizer, row)]
        self._view.has_hidden |= len(visible_rows) < len(rows)
        return visible_rows


def _can_read_whole_tree(authorizer: Authorizer, prefix: bytes) -> bool:
    return authorizer.keys.lowest_level_under(prefix) >= READ


class _VisibleKeys(VisibleRows[Any]):
    def scan_in_steps(self, prefix: bytes = b"") -> Steps[list[Any]]:
        if _can_read_whole_tree(self._view.authorizer, prefix):
            return self._table.scan_in_steps(prefix)
        return super().scan_in_steps(prefix)

    def shared_prefix(self, prefix: bytes) -> bytes:
        """Include hidden keys. The result only selects the changes that wake a query, as in Consul."""
        return self._table.shared_prefix(prefix)

    def _hides_all_under(self, prefix: bytes) -> bool:
        return self._view.authorizer.keys.highest_level_under(prefix) < READ


class _VisibleInstances(VisibleRows[ServiceRow]):
    def lookup_in_steps(self, index: str, key: bytes) -> Steps[list[ServiceRow]]:
        rows = self._lookup_candidates(index, key)
        visible_rows = yield from in_slices(rows, self._visible_rows, LARGE_ROW_COUNT)
        if len(visible_rows) < len(rows):
            self._view.hidden_services.update(row.service.service for row in rows)
        return visible_rows


class _VisibleChecks(VisibleRows[HealthCheck]):
    def lookup(self, index: str, key: bytes) -> list[HealthCheck]:
        """Look up health checks by index.

        All checks of a visible instance are included because they affect its health, even those that still carry the
        instance's former service name.
        """
        return self._table.lookup(index, key) if index == "node_service" else super().lookup(index, key)


class _VisibleEntries(VisibleRows[ConfigEntry]):
    def scan(self, prefix: bytes = b"") -> list[ConfigEntry]:
        if not self._hides_all:
            return super().scan(prefix)
        public_prefixes = [entry_key(kind, "") for kind in visible.PUBLIC_KINDS]
        rows = [row for start in public_prefixes if start.startswith(prefix) for row in self._table.scan(start)]
        if prefix:
            return rows or super().scan(prefix)
        self._view.has_hidden |= len(rows) < len(self._table)
        return rows


def _can_see_instance(authorizer: Authorizer, row: ServiceRow) -> bool:
    return authorizer.node_read(row.node) and authorizer.service_read(row.service.service)


def _can_see_mapping(authorizer: Authorizer, row: GatewayService) -> bool:
    return authorizer.service_read(row.gateway.name) and visible.can_see_gateway_service(authorizer, row)


def _can_see_gateways(authorizer: Authorizer, row: FederationState) -> bool:
    return not row.mesh_gateways or any(visible.can_see_instance(authorizer, gateway) for gateway in row.mesh_gateways)


class View:
    """Stands in for `Tables` during one read.

    Config entries are not filtered, because they determine what the visible rows mean. Use `EntryView` to list them.
    """

    def __init__(self, unfiltered: Tables, authorizer: Authorizer) -> None:
        self.authorizer = authorizer
        self.has_hidden = False
        """Whether any row was omitted because the caller may not read it."""
        self.hidden_services: set[str] = set()
        """The services with instances that this view has hidden from the caller (see `Store.hidden_services`)."""
        self._unfiltered = unfiltered

    def __getattr__(self, name: str) -> Any:
        return getattr(self._unfiltered, name)

    def _table(
        self,
        table: Table[Any],
        can_see: Callable[[Authorizer, Any], bool],
        kinds: Sequence[Any],
        form: type[VisibleRows[Any]] = VisibleRows,
    ) -> Any:
        """Return the table as the caller may see it. A row must pass all the rule sets in `kinds`."""
        if all(rules.lowest >= READ for rules in kinds):
            return table
        return form(self, table, can_see, any(rules.highest < READ for rules in kinds))

    @cached_property
    def nodes(self) -> Any:
        return self._table(self._unfiltered.nodes, visible.can_see_node, (self.authorizer.nodes,))

    @cached_property
    def coordinates(self) -> Any:
        return self._table(self._unfiltered.coordinates, visible.can_see_node, (self.authorizer.nodes,))

    @cached_property
    def services(self) -> Any:
        return self._table(
            self._unfiltered.services,
            _can_see_instance,
            (self.authorizer.nodes, self.authorizer.services),
            _VisibleInstances,
        )

    @cached_property
    def checks(self) -> Any:
        authorizer = self.authorizer
        table = self._unfiltered.checks
        if authorizer.node_read_all() and authorizer.service_read_all():
            return table
        return _VisibleChecks(self, table, visible.can_see_check, authorizer.nodes.highest < READ)

    @cached_property
    def gateway_services(self) -> Any:
        return self._table(self._unfiltered.gateway_services, _can_see_mapping, (self.authorizer.services,))

    @cached_property
    def federation_states(self) -> Any:
        """The federation states, for listing mesh gateways. Hidden gateways are removed later by the reply filter."""
        return self._table(
            self._unfiltered.federation_states, _can_see_gateways, (self.authorizer.nodes, self.authorizer.services)
        )

    @cached_property
    def sessions(self) -> Any:
        return self._table(self._unfiltered.sessions, visible.can_see_session, (self.authorizer.sessions,))

    @cached_property
    def kvs(self) -> Any:
        return self._table(self._unfiltered.kvs, visible.can_see_key, (self.authorizer.keys,), _VisibleKeys)

    @cached_property
    def tombstones(self) -> Any:
        """The tombstones, which only affect indexes. Skipping those of unreadable keys does not count as filtering."""
        scratch_view = View(self._unfiltered, self.authorizer)
        return scratch_view._table(
            self._unfiltered.tombstones, lambda authorizer, row: True, (self.authorizer.keys,), _VisibleKeys
        )

    @cached_property
    def prepared_queries(self) -> Any:
        authorizer = self.authorizer
        table = self._unfiltered.prepared_queries
        if authorizer.acl_write():
            return table
        return VisibleRows(self, table, visible.can_see_query, authorizer.queries.highest < READ)


class NameView(View):
    """The view for lists of service names and tags, which require only `service:read`."""

    @cached_property
    def nodes(self) -> Any:
        return self._unfiltered.nodes

    @cached_property
    def services(self) -> Any:
        def sees(authorizer: Authorizer, row: ServiceRow) -> bool:
            return authorizer.service_read(row.service.service)

        return self._table(self._unfiltered.services, sees, (self.authorizer.services,), _VisibleInstances)


class EntryView(View):
    """The view for reads that return config entries."""

    @cached_property
    def config_entries(self) -> Any:
        hides_all = (
            max(self.authorizer.services.highest, self.authorizer.intentions.highest) < READ
            and not self.authorizer.mesh_read()
        )
        return _VisibleEntries(self, self._unfiltered.config_entries, visible.can_see_config_entry, hides_all)


class _StoreView:
    """The part of a `Store` that queries use, backed by a view."""

    __slots__ = ("hidden_services", "index", "tables")

    def __init__(self, store: Store, tables: View) -> None:
        self.tables = tables
        self.index = store.index
        self.hidden_services = tables.hidden_services


def filtered_store(store: Store, authorizer: Authorizer, form: type[View] = View) -> Store:
    """Return the current store as seen with these permissions."""
    return store if authorizer is MANAGE_ALL else cast(Store, _StoreView(store, form(store.tables, authorizer)))


@lru_cache(maxsize=AUTHORIZERS_MAX)
def filtered_tables(authorizer: Authorizer, view_type: type[View]) -> frozenset[str]:
    """Return the attribute names of the tables from which a view with these permissions may omit rows."""
    view = view_type(_NO_ROWS, authorizer)
    return frozenset(name for name, table in vars(_NO_ROWS).items() if getattr(view, name) is not table)


def sees_same_results(
    store: Store, authorizer: Authorizer, view_type: type[View], table: str, table_reads: TableReads
) -> bool:
    """Return whether the recorded reads of a table, which must be current, have the same results in a caller's view."""
    if table in ("kvs", "tombstones") and table_reads.reads is not None and len(table_reads.reads) == 1:
        method, arguments, _ = table_reads.reads[0]
        if method == "scan" and _can_read_whole_tree(authorizer, *arguments):
            return True
    return table_reads.match(getattr(filtered_store(store, authorizer, view_type).tables, table))


def _on_imported_rows(
    peer: str, authorizer: Authorizer, query: Callable[[Store, WatchSet], Any]
) -> Callable[..., Steps[Any]]:
    """Adapt a catalog query to read the rows imported from a peer. The caller sees either all of them or none."""

    def steps(store: Store, watch: WatchSet) -> Steps[Any]:
        is_hidden = not authorizer.imports_read()
        looked_at = WatchSet()
        reply = query(peer_catalog(store, peer, is_hidden=is_hidden), looked_at)
        if not isinstance(reply, QueryMeta):
            reply = yield from reply
        watch_at_peer(watch, peer, looked_at)
        if is_hidden and has_imports(store.tables, peer):
            set_frozen_fields(reply, results_filtered_by_acls=True)
        return reply

    return steps


def has_hidden_rows(view: Store) -> bool:
    """Return whether any rows were omitted from what was read through a view."""
    tables: object = view.tables
    return isinstance(tables, View) and tables.has_hidden


def with_filtered_view[ReplyT: QueryMeta](
    store: Store, authorizer: Authorizer, query: Callable[[Store, WatchSet], ReplyT], form: type[View] = View
) -> Callable[[WatchSet], ReplyT]:
    """Wrap a query for `Blocking.run` so that each run reads a fresh view and reports whether rows were omitted."""

    def run(watch: WatchSet) -> ReplyT:
        view = filtered_store(store, authorizer, form)
        reply = query(view, watch)
        if view is not store and has_hidden_rows(view):
            set_frozen_fields(reply, results_filtered_by_acls=True)
        return reply

    return run


def on_frozen_view[ReplyT: QueryMeta](
    store: Store,
    authorizer: Authorizer,
    query: Callable[[Store, WatchSet], Steps[ReplyT]],
    form: type[View] = View,
    *,
    peer: str = "",
) -> Callable[[WatchSet], ReplyT | Steps[ReplyT]]:
    """Wrap a sliced query so that each run reads a fresh view, as `with_filtered_view` does for plain queries.

    If the query needs to yield to the event loop, it is restarted on a frozen store. With `peer`, it reads the rows
    that were imported from that cluster peer.
    """
    if peer:
        query, authorizer = _on_imported_rows(peer, authorizer, query), MANAGE_ALL

    def steps(source: Store, watch: WatchSet) -> Steps[ReplyT]:
        view = filtered_store(source, authorizer, form)
        reply = yield from query(view, watch)
        if view is not source and has_hidden_rows(view):
            set_frozen_fields(reply, results_filtered_by_acls=True)
        return reply

    def run(watch: WatchSet) -> ReplyT | Steps[ReplyT]:
        try:
            next(steps(store, watch))
        except StopIteration as done:
            return cast(ReplyT, done.value)
        return steps(store.frozen(), watch)

    return run
