"""Decides whether a connection to a server is dead (docs/internals/rpc.md#dead-connections).

A late reply proves nothing: it may wait behind other data on a slow line. Only a *silent* connection can be dead, on
which no byte arrives and no upload progresses. Silence alone is not enough either, because an abort fails the pending
writes, which would have outlasted a short outage or a pause of the server. So there must be a second piece of evidence:

* The server responds on a new connection. A router has then forgotten the old one.
* The caller knows that the server has lost its leadership, or has failed its probes.

A live connection is no proof of a leader. `leader_contact` decides that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.runtime.rpc.mux import MuxConnection

LATE_AFTER_S = 0.5
"""How long a probe may take before its connection is checked."""
RETRANSMISSION_S = 2.5
"""How long the old connection may stay silent after a new one has responded.

When an outage ends, a new connection works at once, but the old one waits for TCP's next retransmission. After an
outage of 3 s on a line with a round trip of 100 ms, that takes over 2 s.
"""
SUSPECT_DEAD_AFTER_S = 1.0
"""How long the connection to a server that has lost its leadership or failed its probes may stay silent."""
NEW_CONNECTION_TIMEOUT_S = 3.5
"""Long enough for the third attempt of TCP's handshake."""
REDIAL_PAUSE_S = 0.5
POLL_INTERVAL_S = 0.1


class SilenceLimits(NamedTuple):
    """How long a connection may stay silent although its server responds on a new one."""

    after_probe_s: float
    """From the probe, if a new connection works at once. The search for a leader (`lock_deadlines`) must outlast it."""
    after_outage_s: float
    """Replaces `RETRANSMISSION_S` if new connections failed at first, because TCP has then backed off further."""


CLIENT_SILENCE = SilenceLimits(after_probe_s=3.5, after_outage_s=8.0)
SERVER_SILENCE = SilenceLimits(after_probe_s=8.0, after_outage_s=RETRANSMISSION_S)
"""A follower does not wait longer after an outage, because it can still save the queries of its locks."""


class Liveness:
    """Checks one connection on demand, and calls `on_dead` with the reason if it must be aborted."""

    def __init__(
        self,
        connection: MuxConnection,
        tasks: TaskOwner,
        *,
        limits: SilenceLimits,
        try_new_connection: Callable[[], Awaitable[bool]],
        on_dead: Callable[[str], None],
    ) -> None:
        self._connection = connection
        self._tasks = tasks
        self._limits = limits
        self._try_new_connection = try_new_connection
        self._on_dead = on_dead
        self._check_task: asyncio.Task[None] | None = None

    def is_silent_since(self, since: float) -> bool:
        """Return whether no byte has arrived, and no upload was seen to progress, after this monotonic time."""
        return self._connection.active_at <= since

    @contextmanager
    def expecting_reply(self) -> Iterator[None]:
        """Enclose a probe. Unless it succeeds promptly, the connection is checked, even if its caller has given up."""
        timer = asyncio.get_running_loop().call_later(LATE_AFTER_S, self.check)
        yield
        timer.cancel()

    def check(self) -> None:
        """Ping the connection. It is dead if it stays silent although a new one works."""
        is_checking = self._check_task is not None and not self._check_task.done()
        if not is_checking and self._connection.session.ended is None:
            self._check_task = self._tasks.start_task(self._compare_with_new_connection(), "check connection")

    def check_suspect(self) -> None:
        """Ping the connection to a server that has probably failed. It is dead if it stays silent."""
        if self._connection.session.ended is None:
            self._tasks.start(self._wait_for_suspect(), "ping server")

    async def _compare_with_new_connection(self) -> None:
        ping = _Ping(self._connection)
        while ping.is_pending:
            if await self._is_forgotten(ping):
                self._on_dead("it responds only on a new connection")
                return

    async def _is_forgotten(self, ping: _Ping) -> bool:
        """Return True if the silence outlasts a response on a new connection, or False when it ends."""
        if not await ping.stays_silent(self._limits.after_probe_s - LATE_AFTER_S - RETRANSMISSION_S):
            return False
        retransmission_s = RETRANSMISSION_S
        while not await self._try_new_connection():
            retransmission_s = self._limits.after_outage_s
            if not await ping.stays_silent(REDIAL_PAUSE_S):
                return False
        return await ping.stays_silent(retransmission_s)

    async def _wait_for_suspect(self) -> None:
        ping = _Ping(self._connection)
        while ping.is_pending:
            if await ping.stays_silent(SUSPECT_DEAD_AFTER_S):
                self._on_dead("it does not respond to a ping")
                return


class _Ping:
    """Sends a ping, and watches the connection until any byte arrives."""

    def __init__(self, connection: MuxConnection) -> None:
        self._connection = connection
        self._received_bytes = connection.received_bytes
        self._delivered_bytes = connection.delivered_bytes()
        self._position = connection.ping()

    @property
    def is_pending(self) -> bool:
        """Whether the connection is open, and has received nothing since the ping."""
        return self._connection.session.ended is None and self._connection.received_bytes == self._received_bytes

    async def stays_silent(self, duration_s: float) -> bool:
        """Return True after this much silence, or False as soon as the silence or the connection ends."""
        # Polls are counted instead of reading the clock. If this process is paused, the response arrives in the
        # meantime, and a timeout would then fire before the event loop has read it.
        for _ in range(round(duration_s / POLL_INTERVAL_S)):
            await sleep(POLL_INTERVAL_S)
            if not self.is_pending:
                return False
            if self._has_upload_progressed():
                self._connection.mark_active()
                return False
        return True

    def _has_upload_progressed(self) -> bool:
        """Return whether the ping still waits behind other data, and has moved forward since the last call.

        Later data does not count, because the kernel of a frozen server keeps acknowledging new requests.
        """
        previous_bytes = self._delivered_bytes
        self._delivered_bytes = self._connection.delivered_bytes()
        return previous_bytes < self._delivered_bytes < self._position
