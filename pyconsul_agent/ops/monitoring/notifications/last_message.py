"""The message that a server sends before a fatal exit, and its resolution after the server has recovered.

Raft may be what has failed, so the incident is remembered as an empty file in the data directory. While that file
exists, further crashes send nothing. Its name holds the incident, so that it can be created on a full disk.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

from pyconsul_agent.aio.tasks import run_all
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.errors import DeliveryError
from pyconsul_agent.ops.monitoring.kinds import KINDS
from pyconsul_agent.ops.monitoring.notifications.channel import Sender
from pyconsul_agent.ops.monitoring.notifications.messages import render
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.notifications import FINDING, FIRING, RESOLVED, Incident, Problem, Receiver
from pyconsul_agent.wire.go.gotime import format_time

MARKER_FILE_PATTERN = patterns.pattern(r"fatal-error\.(\d{1,11})\.([0-9a-f-]{36})")
DISK_TIMEOUT_S, SEND_TIMEOUT_S = 2.0, 5.0
RESOLVE_AFTER_S = 300.0
"""How long a restarted server must run before the incident is resolved."""
REPORT_WINDOW_S, REPORT_PERIOD_S = 10, 600
"""In a crash loop on a disk that cannot hold the file, only a crash at the start of each period is reported."""
RETRY_DELAY_S = 60.0
REASON_CHARACTERS_MAX = 300


class FatalErrorNotifier:
    """Reports this server's fatal errors to all receivers. `get_receivers` returns the current ones."""

    def __init__(self, sender: Sender, data_dir: str, get_receivers: Callable[[], Sequence[Receiver]]) -> None:
        self._sender = sender
        self._env = sender.env
        self._data_dir = data_dir
        self._get_receivers = get_receivers
        self._started_at = sender.env.clock.monotonic()

    async def send(self, reason: str) -> None:
        """Try to report a fatal error within a few seconds, unless the previous one is still unresolved."""
        wall_s = self._env.clock.wall_ns() // 10**9
        incident_id = self._env.uuid()
        path = f"{self._data_dir}/fatal-error.{wall_s}.{incident_id}"
        try:
            async with timeout(DISK_TIMEOUT_S):
                if self._data_dir and not await self._env.blocking(lambda: self._create_marker(path)):
                    return
        except OSError, TimeoutError:
            was_stable = self._env.clock.monotonic() - self._started_at >= RESOLVE_AFTER_S
            if not was_stable and wall_s % REPORT_PERIOD_S >= REPORT_WINDOW_S:
                return
        incident = self._build_incident(incident_id, wall_s, f": {reason[:REASON_CHARACTERS_MAX]}")
        if not await self._post_to_receivers(FIRING, incident) and self._data_dir:
            await self._remove_marker(path)  # the next crash tries again

    async def resolve(self, has_leader: Callable[[], bool]) -> None:
        """Wait until this server has run for some time, and then resolve the incident of its last fatal error."""
        await sleep(RESOLVE_AFTER_S)
        try:
            names = await self._env.blocking(self._marker_files) if self._data_dir else ()
        except OSError as error:
            self._sender.log.warn("failed to look for a reported fatal error", error=str(error))
            return
        for name in names:
            _, wall_s, incident_id = name.split(".")
            incident = replace(
                self._build_incident(incident_id, int(wall_s), "."),
                resolved_at=format_time(GoTime(self._env.clock.wall_ns() // 10**9)),
                resolution=f"The server {self._sender.name} is running again.",
            )
            while not (has_leader() and await self._post_to_receivers(RESOLVED, incident)):
                await sleep(RETRY_DELAY_S)
            await self._remove_marker(f"{self._data_dir}/{name}")

    def _build_incident(self, incident_id: str, wall_s: int, suffix: str) -> Incident:
        name = self._sender.name
        problem = Problem(
            kind=FINDING,
            name="fatal-error",
            node=name,
            severity=KINDS["fatal-error"].severity,
            summary=f"The server {name} has stopped because of a fatal error{suffix}",
            action=KINDS["fatal-error"].action,
        )
        return Incident(id=incident_id, problem=problem, since=format_time(GoTime(wall_s)))

    async def _post_to_receivers(self, status: str, incident: Incident) -> bool:
        """Send a message to all receivers, and return whether any accepted it."""
        sender = self._sender
        notified_receivers = []

        async def post(receiver: Receiver) -> None:
            message = render(
                receiver.format,
                status,
                incident,
                datacenter=sender.datacenter,
                sender=sender.name,
                ui_url=receiver.ui_url,
            )
            try:
                async with timeout(SEND_TIMEOUT_S):
                    await sender.post(receiver, message)
            except (DeliveryError, TimeoutError) as error:
                sender.log.warn("failed to send a notification", receiver=receiver.label, error=str(error) or "timeout")
            else:
                notified_receivers.append(receiver)

        await run_all([post(receiver) for receiver in self._get_receivers()])
        return bool(notified_receivers)

    def _marker_files(self) -> list[str]:
        return [name for name in self._env.files.list_dir(self._data_dir) if MARKER_FILE_PATTERN.fullmatch(name)]

    def _create_marker(self, path: str) -> bool:
        """Create the file, and return True, unless there already is one. Raises OSError."""
        if self._marker_files():
            return False
        self._env.files.append(path, b"")
        return True

    async def _remove_marker(self, path: str) -> None:
        with suppress(OSError, TimeoutError):  # the file then only delays the next message
            async with timeout(DISK_TIMEOUT_S):
                await self._env.blocking(lambda: self._env.files.remove(path))
