"""Decides whether one snapshot archive continues the state of another, or comes from a cluster that started anew.

A snapshot does not name its cluster, so this module looks for facts that one cluster's history cannot produce.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import IO, Any

from pyconsul_agent.cli.archives import read_archive, read_chunks
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.wire.snapshot import ArchiveReader
from pyconsul_agent.wire.snapshot_records import is_ca_sealed, iter_records

_NAME_FIELD_BY_RECORD_TYPE: dict[int, bytes] = {
    CommandType.KVS: b"Key",
    CommandType.SESSION: b"ID",
    CommandType.PREPARED_QUERY: b"ID",
    CommandType.CONNECT_CA: b"ID",
    CommandType.ACL_TOKEN_SET: b"AccessorID",
    CommandType.ACL_POLICY_SET: b"ID",
}
"""The rows that keep their name and `CreateIndex` for as long as they exist."""


class Lineage(Record):
    """The facts about an archive that show where its state came from."""

    index: int
    keys_index: int
    """The index of the latest write to the key/value store."""
    server_ids: frozenset[str]
    create_indexes: dict[int, int]
    """The `CreateIndex` of each row, by the hash of its identity."""
    ca_roots: frozenset[int]
    """The rows that are roots of the Connect CA."""
    hides_ca: bool
    """Whether the Connect CA is encrypted, so that its roots are unknown."""

    def continues(self, earlier: Lineage) -> bool:
        """Return whether ordinary writes can have led from the earlier state to this one."""
        if self.index < earlier.index or self.keys_index < earlier.keys_index:
            return False
        # A new cluster may have passed the old index. It has then created rows at indexes that the earlier archive
        # covers, although that archive does not have them.
        rows, earlier_rows = self._rows_comparable_with(earlier), earlier._rows_comparable_with(self)
        for row in rows - earlier_rows:
            if 0 < self.create_indexes[row] <= earlier.index:
                return False
        # Servers that are all new must have been restored from the earlier archive, and so have all of its rows.
        if self.server_ids.isdisjoint(earlier.server_ids):
            return earlier_rows <= rows
        return True

    def _rows_comparable_with(self, other: Lineage) -> set[int]:
        return self.create_indexes.keys() - (self.ca_roots if other.hides_ca else ())


def read_lineage(path: str) -> Lineage:
    """Read a whole archive. Raises OSError, or DecodeError if it is damaged."""
    keys_index = 0
    create_indexes: dict[int, int] = {}
    ca_roots: set[int] = set()
    ca_records: list[tuple[int, Any, int]] = []
    with open(path, "rb") as file:
        meta = read_archive(file, lambda state: None)  # verify the state before its records are interpreted
        file.seek(0)
        for kind, record, end in iter_records(_read_state(file)):
            if not isinstance(record, dict):
                continue
            if kind in (CommandType.CONNECT_CA, CommandType.CONNECT_CA_PROVIDER):
                ca_records.append((kind, record, end))
            if kind == CommandType.INDEX and record.get(b"Key") == b"kvs":
                keys_index = record.get(b"Value", 0)
            elif (row := _identify(kind, record)) is not None:
                identity, create_index = row
                create_indexes[hash(identity)] = create_index
                if kind == CommandType.CONNECT_CA:
                    ca_roots.add(hash(identity))
    server_ids = frozenset(server.id for server in meta.configuration.servers or ())
    return Lineage(meta.index, keys_index, server_ids, create_indexes, frozenset(ca_roots), is_ca_sealed(ca_records))


def _read_state(file: IO[bytes]) -> Iterator[bytes]:
    """Yield an archive's state without a temporary file, for which a backup job may have no place."""
    state: list[bytes] = []
    reader = ArchiveReader(state.append)
    for chunk in read_chunks(file):
        reader.feed(chunk)
        yield from state
        state.clear()
    reader.finish()
    yield from state


def _identify(kind: int, record: dict[bytes, Any]) -> tuple[tuple[object, ...], int] | None:
    """Return a row's identity and its `CreateIndex`, or None for a record that is no evidence."""
    if kind in _NAME_FIELD_BY_RECORD_TYPE:
        create_index = record.get(b"CreateIndex", 0)
        return (kind, record.get(_NAME_FIELD_BY_RECORD_TYPE[kind]), create_index), create_index
    if kind == CommandType.REGISTER and (service := record.get(b"Service")):
        # Some versions of Consul give an instance a later `CreateIndex` when a server restarts.
        identity = kind, record.get(b"Node", b"").lower(), service.get(b"ID", b"").lower()
        return identity, service.get(b"CreateIndex", 0)
    return None
