"""Reads and writes the incident table, and decides which receiver each incident belongs to."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.record import replace
from pyconsul_agent.server.metadata import metadata_version
from pyconsul_agent.server.metadata_tables import INCIDENTS
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.notifications import Incident, Receiver


def find_receiver(receivers: Sequence[Receiver], name: str, settings_id: str, url_id: str) -> Receiver | None:
    """Return the receiver that once had this identity: by its name, else by all its settings, else by its URL."""
    matches = (
        *(receiver for receiver in receivers if name and receiver.name == name),
        *(receiver for receiver in receivers if receiver.settings_id == settings_id),
        *(receiver for receiver in receivers if receiver.url_id == url_id),
    )
    return matches[0] if matches else None


class IncidentTable:
    """The incidents of all receivers. Reads use this server's state; writes succeed on the leader.

    A row's ID starts with the `settings_id` that its receiver had when the incident opened. A leader that runs 0.4.0
    finds its incidents by that prefix, so a row never moves.
    """

    def __init__(self, store: Store, proposer: Proposer) -> None:
        self._store = store
        self._proposer = proposer
        self._receivers: Sequence[Receiver] = ()
        self._version: tuple[int, int] | None = None
        self._decoded: dict[str, Incident] = {}
        self._row_ids: dict[str, str] = {}
        self._by_receiver: dict[Receiver | None, list[Incident]] = {}

    def use(self, receivers: Sequence[Receiver]) -> None:
        """Replace the list of receivers."""
        self._receivers, self._version = receivers, None

    def of(self, receiver: Receiver | None) -> list[Incident]:
        """Return a receiver's incidents, the oldest first. Those of None belong to no configured receiver."""
        self._read()
        return self._by_receiver.get(receiver, [])

    async def put(self, receiver: Receiver, incident: Incident) -> None:
        """Store an incident with its receiver's current identity. Raises RPCError."""
        self._read()
        row_id = self._row_ids.get(incident.id, f"{receiver.settings_id}/{incident.id}")
        owned = replace(incident, receiver_name=receiver.name, url_id=receiver.url_id)
        await INCIDENTS.put(self._proposer, owned, row_id)

    async def delete(self, incident: Incident) -> None:
        """Delete an incident. Raises RPCError."""
        self._read()
        if (row_id := self._row_ids.get(incident.id)) is not None:
            await INCIDENTS.delete(self._proposer, row_id)

    def _read(self) -> None:
        if (version := metadata_version(self._store)) == self._version:
            return
        known, self._version = self._decoded, version
        self._decoded, self._row_ids, self._by_receiver = {}, {}, {}
        for entry in sorted(INCIDENTS.entries(self._store.tables), key=lambda entry: entry.create_index):
            incident = self._decoded[entry.value] = known.get(entry.value) or INCIDENTS.codec.decode(entry.value)
            row_id = self._row_ids[incident.id] = entry.key.removeprefix(INCIDENTS.prefix)
            owner = find_receiver(self._receivers, incident.receiver_name, row_id.partition("/")[0], incident.url_id)
            self._by_receiver.setdefault(owner, []).append(incident)
