"""Stores incidents in system metadata, which Consul servers preserve and no endpoint exposes."""

from __future__ import annotations

import hashlib

from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.notifications import Incident, Receiver
from pyconsul_agent.structs.system import SystemMetadataEntry, SystemMetadataRequest
from pyconsul_agent.wire.go import gojson
from pyconsul_agent.wire.go.gojson_reader import decode, parse

PREFIX = "pyconsul-notifications/"


def receiver_id(receiver: Receiver) -> str:
    """Return an ID that is the same on every server, and does not reveal the URL."""
    identity = repr((receiver.url, receiver.format, receiver.severity, sorted(receiver.services)))
    return hashlib.sha256(identity.encode("utf-8", "surrogateescape")).hexdigest()[:16]


class IncidentRows:
    """The incidents of one receiver. Reads use this server's state; writes succeed on the leader."""

    def __init__(self, store: Store, proposer: Proposer, receiver: Receiver) -> None:
        self.prefix = f"{PREFIX}{receiver_id(receiver)}/"
        self._store = store
        self._proposer = proposer
        self._entries: list[SystemMetadataEntry] = []
        self._incidents: list[Incident] = []
        self._decoded: dict[str, Incident] = {}
        """A cache of decoded incidents, keyed by their stored text.

        Decoding every row after each write would take quadratic time in a large outage.
        """

    def all(self) -> list[Incident]:
        """Return the incidents, the oldest first."""
        entries = self._store.tables.system_metadata.scan(fold(self.prefix))
        if entries != self._entries:
            oldest_first = sorted(entries, key=lambda entry: entry.create_index)
            self._decoded = {
                entry.value: self._decoded.get(entry.value) or decode(Incident, parse(entry.value.encode()))
                for entry in oldest_first
            }
            self._incidents = list(self._decoded.values())
            self._entries = entries
        return self._incidents

    def get(self, incident_id: str) -> Incident | None:
        """Return an incident as it is stored now."""
        return next((incident for incident in self.all() if incident.id == incident_id), None)

    async def put(self, incident: Incident) -> None:
        """Store an incident. Raises RPCError."""
        entry = SystemMetadataEntry(key=self.prefix + incident.id, value=gojson.encode(incident).decode())
        await propose(self._proposer, CommandType.SYSTEM_METADATA, SystemMetadataRequest(op="upsert", entry=entry))

    async def delete(self, incident: Incident) -> None:
        """Delete an incident. Raises RPCError."""
        await delete_row(self._proposer, self.prefix + incident.id)


async def delete_row(proposer: Proposer, key: str) -> None:
    """Delete one row. Raises RPCError."""
    request = SystemMetadataRequest(op="delete", entry=SystemMetadataEntry(key=key))
    await propose(proposer, CommandType.SYSTEM_METADATA, request)
