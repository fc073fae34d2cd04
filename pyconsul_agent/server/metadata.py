"""Typed access to system metadata, where pyconsul keeps its own replicated state.

Consul servers apply, snapshot and restore system metadata without interpreting it, and no endpoint exposes it. The
tables are declared in `metadata_tables.py`. This is the only module that proposes a system metadata command.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.recorder import ReplacedRow
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.system import SYSTEM_METADATA
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.commands import IGNORE_UNKNOWN, CommandType
from pyconsul_agent.structs.system import SystemMetadataEntry, SystemMetadataRequest


class Codec[ValueT](Record):
    """Converts between a table's values and the stored text. `name` describes the encoding in the manual.

    `decode` ignores unknown fields, which a later release may add. It raises ValueError or DecodeError.
    """

    name: str
    encode: Callable[[ValueT], str]
    decode: Callable[[str], ValueT]


class MetadataTable[ValueT]:
    """The rows of system metadata whose keys are `prefix` followed by a row ID.

    A table with a single row uses the empty ID, and has no `id_name`. `content`, `bound` and `on_restore` are the
    table's description in the manual. The writes of an optional table are skipped by Consul before 1.9, which would
    otherwise crash on them.

    A row that cannot be decoded is read as absent, so it grants nothing and ends no task. If a row limits access, its
    reader must ask `is_unreadable`, and deny.
    """

    def __init__(
        self,
        prefix: str,
        codec: Codec[ValueT],
        *,
        id_name: str = "",
        content: str,
        bound: str,
        on_restore: str,
        is_optional: bool = False,
    ) -> None:
        self.prefix = prefix
        self.codec = codec
        self.id_name = id_name
        self.content = content
        self.bound = bound
        self.on_restore = on_restore
        self._folded_prefix = fold(prefix)
        self._command_type = CommandType.SYSTEM_METADATA | (IGNORE_UNKNOWN if is_optional else 0)

    def entry(self, tables: Tables, row_id: str = "") -> SystemMetadataEntry | None:
        """Return a row without decoding it, or None. IDs are case-insensitive."""
        return tables.system_metadata.get(fold(self.prefix + row_id) if row_id else self._folded_prefix)

    def entries(self, tables: Tables, id_prefix: str = "") -> list[SystemMetadataEntry]:
        """Return the rows whose IDs start with `id_prefix` without decoding them, sorted by ID."""
        return tables.system_metadata.scan(fold(self.prefix + id_prefix))

    def ids(self, tables: Tables) -> list[str]:
        """Return the IDs of all rows, sorted."""
        return [entry.key[len(self.prefix) :] for entry in self.entries(tables)]

    def decode(self, text: str) -> ValueT | None:
        """Return the value of a row's text, or None if it is unreadable."""
        try:
            return self.codec.decode(text)
        except ValueError, DecodeError:  # a finding reports the row: see `metadata_tables.unreadable_rows`
            return None

    def get(self, tables: Tables, row_id: str = "") -> ValueT | None:
        """Return a row's value, or None if the row is absent or unreadable."""
        entry = self.entry(tables, row_id)
        return None if entry is None else self.decode(entry.value)

    def values(self, tables: Tables) -> list[ValueT]:
        """Return all readable values, sorted by ID. Use a `CachedReader` to do this often."""
        values = (self.decode(entry.value) for entry in self.entries(tables))
        return [value for value in values if value is not None]

    def is_unreadable(self, tables: Tables, row_id: str = "") -> bool:
        """Return whether a row exists but cannot be decoded."""
        entry = self.entry(tables, row_id)
        return entry is not None and self.decode(entry.value) is None

    def unreadable_entries(self, tables: Tables) -> list[SystemMetadataEntry]:
        """Return the rows that cannot be decoded, sorted by ID."""
        # The key of a table with a single row may be a prefix of another table's keys.
        entries = self.entries(tables) if self.id_name else [self.entry(tables)]
        return [entry for entry in entries if entry is not None and self.decode(entry.value) is None]

    async def put(self, proposer: Proposer, value: ValueT, row_id: str = "") -> None:
        """Create or replace a row. Must run on the leader. Raises RPCError."""
        entry = SystemMetadataEntry(key=self.prefix + row_id, value=self.codec.encode(value))
        await propose(proposer, self._command_type, SystemMetadataRequest(op="upsert", entry=entry))

    async def delete(self, proposer: Proposer, row_id: str = "") -> None:
        """Delete a row, whether or not it exists. Must run on the leader. Raises RPCError."""
        entry = SystemMetadataEntry(key=self.prefix + row_id)
        await propose(proposer, self._command_type, SystemMetadataRequest(op="delete", entry=entry))

    async def write_back(self, proposer: Proposer, previous: Tables, restored_tables: Tables, *, prune: bool) -> None:
        """Rewrite the rows that a restore has changed. `prune` also deletes those that it added. Raises RPCError."""
        for row_id in self.ids(previous):
            value = self.get(previous, row_id)
            if value is not None and value != self.get(restored_tables, row_id):
                await self.put(proposer, value, row_id)
        if prune:
            for row_id in self.ids(restored_tables):
                if self.entry(previous, row_id) is None:
                    await self.delete(proposer, row_id)


class CachedReader[ValueT]:
    """Reads a table repeatedly, and decodes only the rows that have changed since the previous read.

    Decoding every row after each write would take quadratic time when many rows change, as in a large outage.
    """

    def __init__(self, table: MetadataTable[ValueT], store: Store) -> None:
        self._table = table
        self._store = store
        self._values_by_text: dict[str, ValueT | None] = {}
        """The values of the previous read, keyed by their stored text."""
        self._entries: list[SystemMetadataEntry] = []
        self._values: list[ValueT] = []

    def get(self) -> ValueT | None:
        """Return the value of a table with a single row, or None."""
        entry = self._table.entry(self._store.tables)
        values = [] if entry is None else self._decode([entry])
        return values[0] if values else None

    def values(self) -> list[ValueT]:
        """Return all values, sorted by ID."""
        return self._decode(self._table.entries(self._store.tables))

    def oldest_first(self, id_prefix: str = "") -> list[ValueT]:
        """Return the values whose IDs start with `id_prefix`, in the order of their creation."""
        entries = self._table.entries(self._store.tables, id_prefix)
        return self._decode(sorted(entries, key=lambda entry: entry.create_index))

    def unreadable_entries(self) -> list[SystemMetadataEntry]:
        """Return the rows that `values` omits."""
        self.values()
        return [entry for entry in self._entries if self._values_by_text[entry.value] is None]

    def _decode(self, entries: list[SystemMetadataEntry]) -> list[ValueT]:
        if entries != self._entries:
            cache = self._values_by_text
            texts = [entry.value for entry in entries]
            self._values_by_text = {text: cache[text] if text in cache else self._table.decode(text) for text in texts}
            values = (self._values_by_text[text] for text in texts)
            self._values = [value for value in values if value is not None]
            self._entries = entries
        return list(self._values)


class MetadataOperation(Record, kw_only=True):
    """State that is written by a system metadata operation of pyconsul's own, and stored outside the metadata rows.

    The command is marked as optional, so a Consul server that does not know the operation skips it.
    """

    name: str
    encoding: str
    content: str
    bound: str
    on_restore: str

    async def apply(self, proposer: Proposer, *, value: str = "", index: int = 0) -> None:
        """Commit the operation with its arguments. Must run on the leader. Raises RPCError."""
        entry = SystemMetadataEntry(value=value, modify_index=index) if value or index else None
        request = SystemMetadataRequest(op=self.name, entry=entry)
        await propose(proposer, CommandType.SYSTEM_METADATA | IGNORE_UNKNOWN, request)


def written_entry(tables: Tables, replaced_rows: Sequence[ReplacedRow]) -> SystemMetadataEntry | None:
    """Return the row that a commit has just created or replaced, or None. A metadata command writes one row."""
    for table, key, _ in replaced_rows:
        if table is tables.system_metadata:
            return tables.system_metadata.get(key)
    return None


def deleted_entry(tables: Tables, replaced_rows: Sequence[ReplacedRow]) -> SystemMetadataEntry | None:
    """Return the row that a commit has just deleted, or None."""
    for table, key, old_row in replaced_rows:
        if table is tables.system_metadata:
            return None if table.get(key) else old_row
    return None


def metadata_version(store: Store) -> tuple[int, int]:
    """Return a value that changes whenever any table does, including by a restore."""
    return store.generation, store.index(SYSTEM_METADATA)
