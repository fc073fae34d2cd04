"""Enrollment's rows: JSON in system metadata, which Consul keeps as well and no endpoint shows."""

from __future__ import annotations

from typing import TypeVar

from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.system import SYSTEM_METADATA
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.enrollment import Machine, StoredJoinToken, Trust
from pyconsul_agent.structs.system import SystemMetadataEntry, SystemMetadataRequest
from pyconsul_agent.wire.go import gojson
from pyconsul_agent.wire.go.gojson_reader import decode, parse

Row = Trust | Machine | StoredJoinToken
RowT = TypeVar("RowT", bound=Row)

TRUST, MACHINES, JOIN_TOKENS = (f"pyconsul-enrollment/{name}" for name in ("trust", "machine/", "join/"))


class Rows:
    """Reads this server's state; writes succeed on the leader."""

    def __init__(self, store: Store, proposer: Proposer, cluster: str) -> None:
        self._cluster = cluster
        self._store = store
        self._proposer = proposer
        self._trust: tuple[SystemMetadataEntry | None, Trust] = None, Trust()

    @property
    def version(self) -> tuple[int, int]:
        """Changes with the rows, also by a restore."""
        return self._store.generation, self._store.index(SYSTEM_METADATA)

    def trust(self) -> Trust:
        """Of generation 0 while the state has none, or after a restore that of another cluster."""
        entry = self._store.tables.system_metadata.get(fold(TRUST))
        if entry is not self._trust[0]:
            found = Trust() if entry is None else _read(Trust, entry)
            self._trust = entry, found if found.cluster == self._cluster else Trust()
        return self._trust[1]

    def machine(self, name: str) -> Machine | None:
        """By its name, in any case."""
        return self._one(Machine, MACHINES + name)

    def machines(self) -> list[Machine]:
        """In the order of their names."""
        return self._all(Machine, MACHINES)

    def join_token(self, id: str) -> StoredJoinToken | None:
        """By its ID."""
        return self._one(StoredJoinToken, JOIN_TOKENS + id)

    def join_tokens(self) -> list[StoredJoinToken]:
        """In the order of their IDs."""
        return self._all(StoredJoinToken, JOIN_TOKENS)

    async def put(self, row: Row) -> None:
        """Raises RPCError."""
        await self._write("upsert", SystemMetadataEntry(key=_key(row), value=gojson.encode(row).decode()))

    async def delete(self, row: Row) -> None:
        """Raises RPCError."""
        await self._write("delete", SystemMetadataEntry(key=_key(row)))

    async def _write(self, operation: str, entry: SystemMetadataEntry) -> None:
        await propose(self._proposer, CommandType.SYSTEM_METADATA, SystemMetadataRequest(op=operation, entry=entry))

    def _one(self, form: type[RowT], key: str) -> RowT | None:
        entry = self._store.tables.system_metadata.get(fold(key))
        return None if entry is None else _read(form, entry)

    def _all(self, form: type[RowT], prefix: str) -> list[RowT]:
        return [_read(form, entry) for entry in self._store.tables.system_metadata.scan(fold(prefix))]


def _key(row: Row) -> str:
    if isinstance(row, Trust):
        return TRUST
    return MACHINES + row.name.lower() if isinstance(row, Machine) else JOIN_TOKENS + row.id


def _read(form: type[RowT], entry: SystemMetadataEntry) -> RowT:
    return decode(form, parse(entry.value.encode()))
