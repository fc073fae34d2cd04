"""Records what a query reads from the store, to decide later whether it would still compute the same reply.

A query is a function of its request and of the results of its reads. If every recorded read still has the same result,
the reply is still correct. The query only gets a `RecordingStore`, so it cannot read a row or an index without leaving
a record. Commits take no part in this: they only increment `Table.version`.
"""

from __future__ import annotations

from typing import Any

from pyconsul_agent.state.keys import exact_key
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import Table
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT, ROW_BYTES, Steps, weight_of

RecordedRead = tuple[str, tuple[Any, ...], object]
"""The name of a `Table` method, its arguments, and its result."""

BYTES_PER_READ = 200
"""The approximate memory that a recorded read, or a row that it keeps alive, takes."""


class TableReads:
    """The reads of one table."""

    __slots__ = ("reads", "size", "version")

    def __init__(self, version: int) -> None:
        self.version = version
        """The latest version of the table at which the results were known to be current."""
        self.reads: list[RecordedRead] | None = []
        """None if the query depends on the whole table, because repeating its reads would take too long."""
        self.size = 0

    def add(self, read: RecordedRead, size: int) -> None:
        """Record a read whose result takes about `size` bytes."""
        self.size += size
        if self.size > 2 * LARGE_ROW_COUNT * BYTES_PER_READ:
            self.reads = None
        elif self.reads is not None:
            self.reads.append(read)

    def match(self, table: object) -> bool:
        """Return whether the reads have the same results in a table, or in a caller's view of it."""
        if self.reads is None:
            return False
        return all(getattr(table, method)(*arguments) == result for method, arguments, result in self.reads)


class ReadLog:
    """The reads of one query, by the name of each table's attribute in `Tables`."""

    __slots__ = ("_is_outdated", "_store_generation", "tables")

    def __init__(self, store: Store) -> None:
        self._store_generation = store.generation
        self._is_outdated = False
        self.tables: dict[str, TableReads] = {}

    @property
    def size(self) -> int:
        """The approximate memory that the log and the rows of its query keep alive."""
        return sum(table_reads.size for table_reads in self.tables.values())

    def is_current(self, store: Store) -> bool:
        """Return whether the query would read the same now. Only the reads of changed tables are repeated."""
        if self._is_outdated or store.generation != self._store_generation:
            return False
        for name, table_reads in self.tables.items():
            table = getattr(store.tables, name)
            if table.version != table_reads.version:
                if not table_reads.match(table):
                    self._is_outdated = True
                    return False
                table_reads.version = table.version
        return True


class _RecordingTable[RowT]:
    """Stands in for a `Table`. Any use other than the methods below depends on the whole table."""

    __slots__ = ("_reads", "_table")

    def __init__(self, table: Table[RowT], reads: TableReads) -> None:
        self._table = table
        self._reads = reads

    def __getattr__(self, name: str) -> Any:
        self._reads.reads = None
        return getattr(self._table, name)

    def get(self, key: bytes) -> RowT | None:
        row = self._table.get(key)
        self._reads.add(("get", (key,), row), BYTES_PER_READ)
        return row

    def shared_prefix(self, prefix: bytes) -> bytes:
        result = self._table.shared_prefix(prefix)
        self._reads.add(("shared_prefix", (prefix,), result), BYTES_PER_READ)
        return result

    def scan(self, prefix: bytes = b"") -> list[RowT]:
        return self._record_scan(prefix, self._table.scan(prefix))

    def scan_in_steps(self, prefix: bytes = b"") -> Steps[list[RowT]]:
        return self._record_scan(prefix, (yield from self._table.scan_in_steps(prefix)))

    def lookup(self, index: str, key: bytes) -> list[RowT]:
        rows = self._table.lookup(index, key)
        if self._reads.reads is None:  # the join of a whole catalog makes thousands of lookups
            self._reads.size += len(rows) * BYTES_PER_READ
            return rows
        return self._record_lookup(index, key, rows)

    def lookup_in_steps(self, index: str, key: bytes) -> Steps[list[RowT]]:
        return self._record_lookup(index, key, (yield from self._table.lookup_in_steps(index, key)))

    def _record_scan(self, prefix: bytes, rows: list[RowT]) -> list[RowT]:
        value_bytes = (weight_of(rows) - len(rows)) * ROW_BYTES
        self._reads.add(("scan", (prefix,), rows.copy()), (len(rows) or 1) * BYTES_PER_READ + value_bytes)
        return rows

    def _record_lookup(self, index: str, key: bytes, rows: list[RowT]) -> list[RowT]:
        self._reads.add(("lookup", (index, key), rows.copy()), (len(rows) or 1) * BYTES_PER_READ)
        return rows


class _RecordingTables:
    """Stands in for `Tables`, and wraps each table when it is first used."""

    def __init__(self, tables: Tables, log: ReadLog) -> None:
        self._tables = tables
        self._log = log

    def __getattr__(self, name: str) -> _RecordingTable[Any]:
        table = getattr(self._tables, name)
        recording_table = _RecordingTable(table, self._log.tables.setdefault(name, TableReads(table.version)))
        setattr(self, name, recording_table)
        return recording_table


class RecordingStore:
    """The part of a `Store` that queries use. It records every read in `log`."""

    hidden_services: frozenset[str] = frozenset()

    def __init__(self, store: Store, log: ReadLog) -> None:
        self._store = store
        self._log = log
        self.tables = _RecordingTables(store.tables, log)

    def index(self, *names: str) -> int:
        """Return the highest of these entries in the index table, or 0 if none exists."""
        return max([self.tables.index.get(exact_key(name)) or 0 for name in names], default=0)

    def frozen(self) -> RecordingStore:
        """Return a store that later commits do not affect, and that records in the same log."""
        return RecordingStore(self._store.frozen(), self._log)
