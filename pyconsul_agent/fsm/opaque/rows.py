"""Tables whose rows are protobuf messages.

Their snapshot record is the message as one msgpack string.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.state.schema import OpaqueRecord, Tables
from pyconsul_agent.state.store import Store, Txn
from pyconsul_agent.state.table import join
from pyconsul_agent.wire.msgpack import pack, unpack
from pyconsul_agent.wire.raw_message import RawMessage


def opaque_key(kind: int, *parts: bytes) -> bytes:
    """Return a key or alias in the table `opaque`."""
    return join(b"", b"%d" % kind, *parts)


class MessageTable(Record):
    """A Consul table whose rows are stored as protobuf messages."""

    kind: int
    what: str
    """The name under which operators see these rows reported as unused. Empty for rows that are served."""
    key_of: Callable[[RawMessage], bytes]
    aliases_of: Callable[[RawMessage], Iterable[bytes]] = lambda _: ()
    index: str = ""
    """The table's key in the index table, or empty if it has none."""

    def record(self, row: RawMessage) -> tuple[bytes, OpaqueRecord]:
        """Return the key and the stored form of a row. Raises DecodeError."""
        aliases = tuple(opaque_key(self.kind, alias) for alias in self.aliases_of(row))
        return opaque_key(self.kind, self.key_of(row)), OpaqueRecord(self.kind, pack(row.data), self.what, aliases)

    def get(self, state: Store | Txn, key: bytes) -> RawMessage | None:
        """Return the row with this key, or None."""
        return _record_to_message(state.tables.opaque.get(opaque_key(self.kind, key)))

    def all(self, tables: Tables) -> list[RawMessage]:
        """Return all rows, in key order."""
        return [RawMessage(unpack(row.body)) for row in tables.opaque.scan(opaque_key(self.kind, b""))]

    def find(self, state: Store | Txn, alias: bytes) -> RawMessage | None:
        """Return the first row with this alias, or None."""
        return _record_to_message(state.tables.opaque.first("alias", opaque_key(self.kind, alias)))

    def put(self, txn: Txn, row: RawMessage) -> None:
        """Insert or replace a row."""
        txn.put(txn.tables.opaque, *self.record(row))
        if self.index:
            txn.set_index(self.index)

    def delete(self, txn: Txn, key: bytes) -> None:
        """Delete a row, if it exists."""
        if self.index and self.get(txn, key):
            txn.set_index(self.index)
        txn.delete(txn.tables.opaque, opaque_key(self.kind, key))


def _record_to_message(record: OpaqueRecord | None) -> RawMessage | None:
    return None if record is None else RawMessage(unpack(record.body))
