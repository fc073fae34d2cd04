"""Enrollment's rows, stored as JSON in system metadata, which Consul preserves and no endpoint exposes."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.system import SYSTEM_METADATA
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.enrollment import Departures, Machine, StoredJoinToken, Trust
from pyconsul_agent.structs.system import SystemMetadataEntry, SystemMetadataRequest
from pyconsul_agent.wire.enrollment import NewerFormat, decode_row, encode_row

Row = Trust | Machine | StoredJoinToken | Departures
RowT = TypeVar("RowT", bound=Row)

TRUST, MACHINES, JOIN_TOKENS = (f"pyconsul-enrollment/{name}" for name in ("trust", "machine/", "join/"))
DEPARTURES = "pyconsul-enrollment/departures"


class Rows:
    """Reads and writes the enrollment rows. Only the leader can write.

    `own_trust` returns the trust record in this server's identity file.
    """

    def __init__(self, store: Store, proposer: Proposer, own_trust: Callable[[], Trust]) -> None:
        self._own_trust = own_trust
        self._store = store
        self._proposer = proposer
        self._trust: tuple[SystemMetadataEntry | None, Trust] = None, Trust()
        self._machines: dict[str, Machine] = {}
        """The rows of the last scan, keyed by their text, so that a change to one does not decode them all."""

    @property
    def version(self) -> tuple[int, int]:
        """A value that changes whenever the rows do, including by a restore."""
        return self._store.generation, self._store.index(SYSTEM_METADATA)

    def trust(self) -> Trust:
        """Return the trust record in the state. Its generation is 0 if there is none that this server may use.

        `snapshot restore` can bring in the record of another cluster, or of a trial restore, which has this cluster's
        ID and a higher generation. If the record is in a newer format, only `format` is read.
        """
        entry = self._store.tables.system_metadata.get(fold(TRUST))
        if entry is not self._trust[0]:
            self._trust = entry, Trust() if entry is None else self._usable(entry)
        return self._trust[1]

    def _usable(self, entry: SystemMetadataEntry) -> Trust:
        try:
            found, own = _read(Trust, entry), self._own_trust()
        except NewerFormat as error:
            return Trust(format=error.found)
        if found.cluster != own.cluster or found.restored > own.restored:
            return Trust()
        forks = {found.takeover.authority, own.takeover.authority} - {""}
        if found.restored == own.restored and len(forks) > 1:  # two restores of one backup
            return Trust()
        return found

    def machine(self, name: str) -> Machine | None:
        """Return the machine with this name, ignoring case, or None."""
        return self._one(Machine, MACHINES + name)

    def machines(self) -> list[Machine]:
        """Return all machines, sorted by name."""
        known, entries = self._machines, self._store.tables.system_metadata.scan(fold(MACHINES))
        self._machines = {entry.value: known.get(entry.value) or _read(Machine, entry) for entry in entries}
        return list(self._machines.values())

    def departures(self) -> Departures:
        """Return the record of retirements."""
        return self._one(Departures, DEPARTURES) or Departures()

    def join_token(self, id: str) -> StoredJoinToken | None:
        """Return the join token with this ID, or None."""
        return self._one(StoredJoinToken, JOIN_TOKENS + id)

    def join_tokens(self) -> list[StoredJoinToken]:
        """Return all join tokens, sorted by ID."""
        return self._all(StoredJoinToken, JOIN_TOKENS)

    async def put(self, row: Row) -> None:
        """Create or replace a row. Raises RPCError."""
        await self._write("upsert", SystemMetadataEntry(key=_key(row), value=encode_row(row)))

    async def delete(self, row: Row) -> None:
        """Delete a row. Raises RPCError."""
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
    if isinstance(row, Departures):
        return DEPARTURES
    return MACHINES + row.name.lower() if isinstance(row, Machine) else JOIN_TOKENS + row.id


def _read(form: type[RowT], entry: SystemMetadataEntry) -> RowT:
    return decode_row(form, entry.value)
