"""Reads and writes incidents, and decides which receiver each incident belongs to."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Env
from pyconsul_agent.server.metadata import metadata_version
from pyconsul_agent.server.metadata_tables import INCIDENTS, go_json_codec
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.notifications import Incident, LocalIncidents, Receiver

FILE_NAME = "incidents.json"
FILE_CODEC = go_json_codec(LocalIncidents)


def find_receiver(receivers: Sequence[Receiver], name: str, settings_id: str, url_id: str) -> Receiver | None:
    """Return the receiver that once had this identity: by its name, else by all its settings, else by its URL."""
    same_settings = [receiver for receiver in receivers if receiver.settings_id == settings_id]
    matches = (
        *(receiver for receiver in receivers if name and receiver.name == name),
        *(receiver for receiver in same_settings if not receiver.name),
        *same_settings,
        *(receiver for receiver in receivers if receiver.url_id == url_id),
    )
    return matches[0] if matches else None


class IncidentTable:
    """The incidents of all receivers. Reads use this server's state; writes succeed on the leader.

    A row's ID starts with the `settings_id` that its receiver had when the incident opened. A row never moves.
    """

    def __init__(self, store: Store, proposer: Proposer) -> None:
        self._store = store
        self._proposer = proposer
        self._receivers: Sequence[Receiver] = ()
        self._metadata_version: tuple[int, int] | None = None
        self._decoded_incidents: dict[str, Incident] = {}
        self._row_ids: dict[str, str] = {}
        self._by_receiver: dict[Receiver | None, list[Incident]] = {}

    def set_receivers(self, receivers: Sequence[Receiver]) -> None:
        """Replace the list of receivers."""
        self._receivers = receivers
        self._metadata_version = None

    def for_receiver(self, receiver: Receiver | None) -> list[Incident]:
        """Return a receiver's incidents, the oldest first. Those of None belong to no configured receiver."""
        self._read()
        return self._by_receiver.get(receiver, [])

    async def put(self, receiver: Receiver, incident: Incident) -> None:
        """Store an incident with its receiver's current identity. Raises RPCError."""
        self._read()
        row_id = self._row_ids.get(incident.id, f"{receiver.settings_id}/{incident.id}")
        await INCIDENTS.put(self._proposer, incident.owned_by(receiver), row_id)

    async def delete(self, incident: Incident) -> None:
        """Delete an incident. Raises RPCError."""
        self._read()
        if (row_id := self._row_ids.get(incident.id)) is not None:
            await INCIDENTS.delete(self._proposer, row_id)

    def _read(self) -> None:
        if (version := metadata_version(self._store)) == self._metadata_version:
            return
        cache = self._decoded_incidents
        self._metadata_version = version
        self._decoded_incidents = {}
        self._row_ids = {}
        self._by_receiver = {}
        for entry in sorted(INCIDENTS.entries(self._store.tables), key=lambda entry: entry.create_index):
            incident = cache.get(entry.value) or INCIDENTS.decode(entry.value)
            if incident is None:
                continue
            self._decoded_incidents[entry.value] = incident
            row_id = self._row_ids[incident.id] = entry.key.removeprefix(INCIDENTS.prefix)
            owner = find_receiver(self._receivers, incident.receiver_name, row_id.partition("/")[0], incident.url_id)
            self._by_receiver.setdefault(owner, []).append(incident)


class IncidentFile:
    """Keeps the incidents about a cluster that cannot write, because its repair often restarts the reporting server.

    The disk may be what has failed. So this file has its own thread, delays no message, and only logs its errors.
    """

    def __init__(self, env: Env, log: Log, data_dir: str) -> None:
        self._env = env
        self._worker = env.blocking.worker("incident file")
        self._log = log
        self._path = f"{data_dir}/{FILE_NAME}"
        self._saved_incidents: Mapping[str, Incident] = {}

    async def load(self) -> Mapping[str, Incident]:
        """Return the incidents of the previous run, by their receivers' `settings_id`, a slash, and any name."""
        try:
            content = await self._env.blocking(lambda: self._env.files.read(self._path))
            self._saved_incidents = FILE_CODEC.decode(content.decode(errors="replace")).incidents or {}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError) as error:
            self._log.warn("failed to read the open incidents", path=self._path, error=str(error))
        return self._saved_incidents

    async def save(self, incidents: Mapping[str, Incident]) -> None:
        """Replace the incidents, if they have changed."""
        if incidents == self._saved_incidents:
            return
        self._saved_incidents, content = incidents, FILE_CODEC.encode(LocalIncidents(incidents=incidents)).encode()
        try:
            await self._worker(lambda: self._env.files.write_atomic(self._path, content))
        except OSError as error:
            self._log.warn("failed to save the open incidents", path=self._path, error=str(error))
