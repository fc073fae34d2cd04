"""Reads and writes each receiver's part of the incident table."""

from __future__ import annotations

import hashlib

from pyconsul_agent.server.metadata import CachedReader
from pyconsul_agent.server.metadata_tables import INCIDENTS
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.notifications import Incident, Receiver


def receiver_id(receiver: Receiver) -> str:
    """Return an ID that is the same on every server, and does not reveal the URL."""
    identity = repr((receiver.url, receiver.format, receiver.severity, sorted(receiver.services)))
    return hashlib.sha256(identity.encode("utf-8", "surrogateescape")).hexdigest()[:16]


class IncidentRows:
    """The incidents of one receiver. Reads use this server's state; writes succeed on the leader."""

    def __init__(self, store: Store, proposer: Proposer, receiver: Receiver) -> None:
        self.id_prefix = f"{receiver_id(receiver)}/"
        self._proposer = proposer
        self._reader = CachedReader(INCIDENTS, store)

    def all(self) -> list[Incident]:
        """Return the incidents, the oldest first."""
        return self._reader.oldest_first(self.id_prefix)

    def get(self, incident_id: str) -> Incident | None:
        """Return an incident as it is stored now."""
        return next((incident for incident in self.all() if incident.id == incident_id), None)

    async def put(self, incident: Incident) -> None:
        """Store an incident. Raises RPCError."""
        await INCIDENTS.put(self._proposer, incident, self.id_prefix + incident.id)

    async def delete(self, incident: Incident) -> None:
        """Delete an incident. Raises RPCError."""
        await INCIDENTS.delete(self._proposer, self.id_prefix + incident.id)
