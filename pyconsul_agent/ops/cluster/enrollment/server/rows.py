"""Reads and writes enrollment's metadata tables."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.server.metadata import CachedReader, MetadataTable, metadata_version
from pyconsul_agent.server.metadata_tables import DEPARTURES, JOIN_TOKENS, MACHINES, TRUST
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.enrollment import Departures, Machine, StoredJoinToken, Trust
from pyconsul_agent.structs.system import SystemMetadataEntry
from pyconsul_agent.wire.enrollment import NewerFormat

Row = Trust | Machine | StoredJoinToken | Departures


class EnrollmentRows:
    """Reads and writes the enrollment rows. Only the leader can write.

    `own_trust` returns the trust record in this server's identity file.
    """

    def __init__(self, store: Store, proposer: Proposer, own_trust: Callable[[], Trust]) -> None:
        self._own_trust = own_trust
        self._store = store
        self._proposer = proposer
        self._cached_trust: tuple[SystemMetadataEntry | None, Trust] = None, Trust()
        self._machines = CachedReader(MACHINES, store)

    @property
    def version(self) -> tuple[int, int]:
        """A value that changes whenever the rows do, including by a restore."""
        return metadata_version(self._store)

    def trust(self) -> Trust:
        """Return the trust record in the state. Its generation is 0 if there is none that this server may use.

        `snapshot restore` can bring in the record of another cluster, or of a trial restore, which has this cluster's
        ID and a higher generation. If the record is in a newer format, only `format` is read.
        """
        entry = TRUST.entry(self._store.tables)
        if entry is not self._cached_trust[0]:
            self._cached_trust = entry, Trust() if entry is None else self._usable_trust(entry)
        return self._cached_trust[1]

    def _usable_trust(self, entry: SystemMetadataEntry) -> Trust:
        try:
            stored_trust = TRUST.codec.decode(entry.value)
        except NewerFormat as error:
            return Trust(format=error.version)
        except ValueError, DecodeError:  # nothing is granted until the leader has written its own copy back
            return Trust()
        own_trust = self._own_trust()
        if stored_trust.cluster != own_trust.cluster or stored_trust.restored > own_trust.restored:
            return Trust()
        takeover_cas = {stored_trust.takeover.authority, own_trust.takeover.authority} - {""}
        if stored_trust.restored == own_trust.restored and len(takeover_cas) > 1:  # two restores of one backup
            return Trust()
        return stored_trust

    def machine(self, name: str) -> Machine | None:
        """Return the machine with this name, ignoring case, or None."""
        return MACHINES.get(self._store.tables, name)

    def machines(self) -> list[Machine]:
        """Return all machines, sorted by name."""
        return self._machines.values()

    def departures(self) -> Departures:
        """Return the record of retirements."""
        return DEPARTURES.get(self._store.tables) or Departures()

    def join_token(self, id: str) -> StoredJoinToken | None:
        """Return the join token with this ID, or None."""
        return JOIN_TOKENS.get(self._store.tables, id)

    def join_tokens(self) -> list[StoredJoinToken]:
        """Return all join tokens, sorted by ID."""
        return JOIN_TOKENS.values(self._store.tables)

    def possible_uses(self, token: StoredJoinToken) -> int:
        """Return how often a join token may have been used. Any later machine with an unreadable row counts."""
        tables = self._store.tables
        token_entry = JOIN_TOKENS.entry(tables, token.id)
        created_at = token_entry.create_index if token_entry else 0
        known_uses = sum(machine.join_token == token.id for machine in self.machines())
        unknown_uses = sum(entry.modify_index > created_at for entry in self._machines.unreadable_entries())
        return token.spent + known_uses + unknown_uses

    def unreadable_keys(self) -> list[str]:
        """Return the keys of the unreadable rows that the leader replaces from its own copies, if it has them."""
        tables = self._store.tables
        entries = [*TRUST.unreadable_entries(tables), *DEPARTURES.unreadable_entries(tables)]
        entries += self._machines.unreadable_entries()
        return [entry.key for entry in entries]

    async def put(self, row: Row) -> None:
        """Create or replace a row. Raises RPCError."""
        table, row_id = _table_and_id(row)
        await table.put(self._proposer, row, row_id)

    async def delete(self, row: Row) -> None:
        """Delete a row. Raises RPCError."""
        table, row_id = _table_and_id(row)
        await table.delete(self._proposer, row_id)


def _table_and_id(row: Row) -> tuple[MetadataTable[Any], str]:
    """Return a row's table and its ID there."""
    if isinstance(row, Trust):
        return TRUST, ""
    if isinstance(row, Departures):
        return DEPARTURES, ""
    if isinstance(row, Machine):
        return MACHINES, row.name.lower()
    return JOIN_TOKENS, row.id
