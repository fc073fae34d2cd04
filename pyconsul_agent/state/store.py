"""The state store, a server's replicated data: the tables of `schema`, and transactions on them.

The store is synchronous and does no I/O. A transaction changes the tables in place and keeps an undo log. Since nothing
here awaits, readers never see a partial transaction. The other modules of this package define what each command does;
see docs/internals/raft.md#state-store-rules. Nothing here reads a clock: callers pass `now` in monotonic seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from typing import Any

from pyconsul_agent.lock_deadlines import LOCK_DELAY_MAX_S
from pyconsul_agent.primitives.record import Record, field
from pyconsul_agent.state.changed_nodes import ChangedNodes
from pyconsul_agent.state.key_expiry import Expiry, KeyExpiries
from pyconsul_agent.state.keys import (
    exact_key,
)
from pyconsul_agent.state.lock_delays import LockDelays
from pyconsul_agent.state.recorder import ClearedRows, Recorder, ReplacedRow
from pyconsul_agent.state.schema import (
    INDEX_TABLE,
    Tables,
)
from pyconsul_agent.state.table import Table
from pyconsul_agent.state.watch import WATCHED_INDEXES, ChangedKey, Changes, WatchRegistry
from pyconsul_agent.structs.base import Duration, seconds
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT

_BULK_DELETE_DIVISOR = 64
"""A bulk deletion rebuilds its table, which is worthwhile above 1/_BULK_DELETE_DIVISOR of the rows."""


class StoreSnapshot(Record):
    """A frozen copy of all rows, cheap to take; may be written out by another thread."""

    rows: dict[str, dict[bytes, Any]] = field(default_factory=dict)
    """Table name -> key -> row. The dicts are copies; the rows are shared with the store, and immutable."""
    order: dict[str, list[bytes]] = field(default_factory=dict)
    """The sorted keys of each table. Sorting a large table again would block other threads for tens of milliseconds."""
    expiries: dict[bytes, Expiry] = field(default_factory=dict)

    @property
    def last_index(self) -> int:
        """The highest number in the index table."""
        return max(self.rows[INDEX_TABLE].values(), default=0)


class Store:
    """The current state and its watchers. A restore replaces `tables` as a whole."""

    hidden_services: frozenset[str] = frozenset()
    """The services that have instances hidden from a caller's view of the store.

    They still contribute to query indexes.
    """

    def __init__(self) -> None:
        self.tables = Tables()
        """The replicated tables.

        All other fields are local to this server. Once the store is in use, only a `Txn`, `commit_key` and `restore`
        change it.
        """
        self.expiries = KeyExpiries()
        """The key expiry timers, which are updated together with `tables`.

        They may differ between servers, so a command's effect on a table never depends on them.
        """
        self.watchers = WatchRegistry()
        self.changed_nodes = ChangedNodes()
        self.lock_delays = LockDelays()
        self.recorder: Recorder | None = None
        """Notified of every commit that wrote a row, before the watchers. It is not notified of restores."""
        self.on_commit: Callable[[int, Sequence[ReplacedRow]], None] | None = None
        """Called with the index and the writes of each transaction. It is not called for restores."""
        self.generation = 0
        """The number of restores so far.

        A table or a position in `changed_nodes` obtained in another generation is out of date.
        """
        self.on_replaced: list[Callable[[], None]] = []
        """Called just before a restore replaces existing state, which excludes the restore at startup."""
        self.on_peerings_changed: Callable[[], None] = lambda: None
        """Called while each peering command is applied, and on each restore."""
        self.on_expiries_changed: Callable[[], None] = lambda: None
        """Called when a commit starts or advances key expiry timers, and on each restore."""
        self.splits: dict[str, int] = {}
        """The first index of each divergence from Consul servers (`state.mixed_servers`) since the last restore."""
        self._open = False
        """True from `begin` until that transaction commits or aborts. The tables hold uncommitted rows only then."""

    def begin(self, index: int, now: float = 0.0) -> Txn:
        """Start the only open write transaction, at Raft index `index`. `now` is used for lock delays and expiries."""
        assert not self._open, "another transaction is already open"
        self._open = True
        return Txn(self, index, now)

    def commit_key(self, row: DirEntry) -> None:
        """Store a KV row and commit it, without a transaction. This cannot fail, so it needs no undo log."""
        assert not self._open, "another transaction is already open"
        old_row = self.tables.kvs.put(row.key, row)
        if self.recorder is not None:
            self.recorder.key_committed(old_row, row)
        self.tables.index.put(b"kvs", row.modify_index)
        self.watchers.notify(Changes(row.modify_index, {("kvs", row.key), (INDEX_TABLE, b"kvs")}))

    def index(self, *names: str) -> int:
        """Return the highest of these entries in the index table, or 0 if none exists."""
        return max(
            (self.tables.index.rows.get(name.encode("utf-8", "surrogateescape"), 0) for name in names), default=0
        )

    def snapshot(self) -> StoreSnapshot:
        """Return a shallow copy of all tables."""
        tables = self.tables.all()
        rows = {table.name: dict(table.rows) for table in tables}
        return StoreSnapshot(rows, {table.name: table.keys() for table in tables}, dict(self.expiries.rows))

    def frozen(self) -> Store:
        """Return a view of the current state that later commits do not affect, for reads that yield."""
        view = copy(self)
        view.tables = copy(self.tables)
        vars(view.tables).update({name: table.frozen() for name, table in vars(self.tables).items()})
        return view

    def restore(self, source: Store) -> None:
        """Replace the state with that of `source`, and wake all watchers."""
        assert not self._open
        for callback in self.on_replaced if self.tables.index.rows else ():
            callback()
        self.tables = source.tables
        self.expiries = source.expiries
        self.lock_delays.clear()
        self.splits.clear()
        self.generation += 1
        self.watchers.wake_all()
        self.on_peerings_changed()
        self.on_expiries_changed()

    def _closed(self) -> None:
        self._open = False


class Txn:
    """A write transaction. Finish it with `commit` or `abort`. As a context manager, it aborts on an exception."""

    __slots__ = (
        "_bulk_deletions",
        "_key_expiries",
        "_lock_delays",
        "_touched_keys",
        "_undo_log",
        "has_unknown_data",
        "index",
        "is_marked",
        "now",
        "of",
        "op",
        "splits",
        "store",
        "tables",
    )

    def __init__(self, store: Store, index: int, now: float) -> None:
        self.store = store
        self.tables = store.tables
        self.index = index
        """The raft index of the command: the `modify_index` of the rows that it changes."""
        self.now = now
        """This server's monotonic time. It differs between servers, so it must never reach a row."""
        self.op = self.of = ""
        """The command's operation and object kind. Used only for metrics."""
        self.has_unknown_data = False
        """Whether the command contained data that only a later version understands."""
        self.is_marked = False
        """Whether the command's entry has the mark of `wire.entry_mark`, so that a change from 1 to true counts."""
        self.splits: tuple[str, ...] = ()
        """The ways in which Consul servers will diverge from pyconsul servers if this transaction commits."""
        self._undo_log: list[ReplacedRow] = []
        """The undo log: every individual write in order, with the row that it replaced.

        Replaying it in reverse, together with `_bulk_deletions`, restores the tables to their state at `begin`.
        """
        self._touched_keys: set[ChangedKey] = set()
        """The (table, key) of every write.

        A bulk deletion records only its first key. The set is empty if and only if nothing was written.
        """
        self._bulk_deletions: list[ClearedRows] = []
        """Bulk deletions, each with the length of `_undo_log` at that point."""
        self._lock_delays: list[tuple[bytes, float]] = []
        """The lock delays to start on commit, as (key, seconds) pairs. Each is at most `LOCK_DELAY_MAX_S`."""
        self._key_expiries: dict[bytes, Expiry | None] = {}
        """The timers that the commit starts or removes."""

    def __enter__(self) -> Txn:
        return self

    def __exit__(self, kind: object, error: object, exc_traceback: object) -> None:
        if error is None:
            self.commit()
        else:
            self.abort()

    def put[RowT](self, table: Table[RowT], key: bytes, row: RowT) -> None:
        """Insert or replace a row."""
        self._undo_log.append((table, key, table.put(key, row)))
        self._touched_keys.add((table.name, key))

    def delete(self, table: Table[Any], key: bytes) -> None:
        """Delete a row if it exists."""
        old_row = table.remove(key)
        if old_row is not None:
            self._undo_log.append((table, key, old_row))
            self._touched_keys.add((table.name, key))

    def delete_prefix(self, table: Table[Any], prefix: bytes) -> None:
        """Delete all rows with `prefix` from a table without watched indexes."""
        assert table.name not in WATCHED_INDEXES
        if table.count(prefix) > max(LARGE_ROW_COUNT, len(table) // _BULK_DELETE_DIVISOR):
            keys, rows = table.remove_prefix(prefix)
            self._bulk_deletions.append((table, keys, rows, len(self._undo_log)))
            self._touched_keys.add((table.name, keys[0]))
        else:
            for key in table.keys(prefix):
                self.delete(table, key)

    def replaced(self) -> list[ReplacedRow]:
        """Return the writes so far, excluding bulk deletions."""
        return self._undo_log.copy()

    def set_index(self, name: str, value: int | None = None) -> None:
        """Set an entry of the index table, by default to this transaction's index."""
        key = name.encode("utf-8", "surrogateescape")
        value = self.index if value is None else value
        # Each operation of a transaction sets its table's index. Only the first needs a place in the undo log.
        if self.tables.index.rows.get(key) != value or (INDEX_TABLE, key) not in self._touched_keys:
            self.put(self.tables.index, key, value)

    def raise_index(self, *names: str) -> None:
        """Raise entries of the index table to this transaction's index, unless they are already higher."""
        for name in names:
            key = exact_key(name)
            if self.tables.index.rows.get(key, 0) < self.index:
                self.put(self.tables.index, key, self.index)

    def delete_index(self, name: str) -> None:
        """Remove an entry of the index table."""
        self.delete(self.tables.index, name.encode("utf-8", "surrogateescape"))

    def delay_lock(self, key: bytes, delay: Duration) -> None:
        """Start a lock delay for `key` when this transaction commits."""
        if delay > 0:
            self._lock_delays.append((key, min(seconds(delay), LOCK_DELAY_MAX_S)))

    def expire(self, key: bytes, ttl: Duration) -> None:
        """Start an expiry timer for `key` when this transaction commits."""
        self._key_expiries[key] = Expiry(ttl, ttl, self.index)

    def cancel_expiry(self, key: bytes) -> None:
        """Cancel the expiry timer for `key` when this transaction commits."""
        if key in self.store.expiries.rows:
            self._key_expiries[key] = None

    def commit(self) -> Changes:
        """Commit the transaction and wake the watchers."""
        for key, delay_s in self._lock_delays:
            self.store.lock_delays.note(key, self.now + delay_s, self.now)
        self.store._closed()
        if self._touched_keys:
            self.store.changed_nodes.record_commit(self._touched_keys)
            if self.store.on_commit is not None:
                self.store.on_commit(self.index, self._undo_log)
            if self.store.recorder is not None:
                self.store.recorder.committed(self.index, self._undo_log, self._bulk_deletions)
        if self._key_expiries:  # after the recorder, which reads the timers of the replaced versions
            self.store.expiries.update(self._key_expiries, self.now)
            self.store.on_expiries_changed()
        if not self._touched_keys:
            return Changes(self.index, self._touched_keys)
        if self.store.watchers:
            self._touch_indexes()
        cleared_keys: Sequence[tuple[str, Sequence[bytes]]] = ()
        if self._bulk_deletions:
            cleared_keys = [(table.name, keys) for table, keys, _, _ in self._bulk_deletions]
        changes = Changes(self.index, self._touched_keys, cleared_keys)
        self.store.watchers.notify(changes)
        return changes

    def _touch_indexes(self) -> None:
        """Mark the old and new secondary index keys of the changed rows as touched."""
        for table, key, old_row in self._undo_log:
            for index in WATCHED_INDEXES.get(table.name, ()):
                index_name = f"{table.name}.{index}"
                for row in (old_row, table.rows.get(key)):
                    if row is not None:
                        for index_key in table.keys_of(index, row):
                            self._touched_keys.add((index_name, index_key))

    def abort(self) -> None:
        """Roll back and close the transaction without waking any watcher."""
        self.undo()
        self.store._closed()

    def undo(self) -> None:
        """Roll back all writes so far, keeping the transaction open."""
        for table, keys, rows, position in reversed(self._bulk_deletions):
            self._undo_to(position)
            table.put_all(keys, rows)
        self._undo_to(0)
        self._touched_keys = set()
        self._bulk_deletions = []
        self._lock_delays = []
        self.splits = ()
        self._key_expiries = {}

    def _undo_to(self, length: int) -> None:
        while len(self._undo_log) > length:
            table, key, old_row = self._undo_log.pop()
            if old_row is None:
                table.remove(key)
            else:
                table.put(key, old_row)
