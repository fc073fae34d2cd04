"""Calls a monitoring service at regular intervals, so that it can raise the alarm when the whole cluster is down."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from pyconsul_agent.env.base import Clock
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.timeouts import sleep, timeout
from pyconsul_agent.errors import ConsulError, DeliveryError
from pyconsul_agent.server.protocols import Proposer

POLL_INTERVAL_S = 1.0
COMMIT_TIMEOUT_S = 10.0
RETRY_DELAY_S = 10.0
FIRST_CALL_DELAY_S_MAX = 60.0
"""A server makes its first call only after an interval or this time, so that a crash loop does not look healthy."""


class Heartbeat:
    """Runs on every server, but only the leader calls. `call` requests a URL, and raises DeliveryError."""

    def __init__(self, raft: Proposer, clock: Clock, log: Log, call: Callable[[str], Awaitable[None]]) -> None:
        self._raft = raft
        self._now = clock.monotonic
        self._log = log
        self._call = call
        self.url = ""
        """The URL to call, or empty for none."""
        self.interval_s = FIRST_CALL_DELAY_S_MAX
        self.error = ""
        """Why the last call failed, while this server is the leader."""

    async def run(self) -> None:
        """Call the URL after each interval, until cancelled."""
        called_at, wait_s_max = self._now(), FIRST_CALL_DELAY_S_MAX
        while True:
            await sleep(POLL_INTERVAL_S)
            if not (self.url and self._raft.is_leader):
                self.error = ""
            elif self._now() - called_at >= min(self.interval_s, wait_s_max):
                called_at = self._now()
                wait_s_max = float("inf") if await self._beat() else RETRY_DELAY_S

    async def _beat(self) -> bool:
        """Commit an entry, and then call the URL. Return whether both succeeded."""
        try:
            async with timeout(COMMIT_TIMEOUT_S):
                await self._raft.barrier()
        except (ConsulError, TimeoutError):
            self._log.debug("skipped a heartbeat, because the cluster cannot commit")
            return False
        try:
            await self._call(self.url)
        except DeliveryError as error:
            reason = str(error)
            if reason != self.error:
                self._log.warn("failed to send a heartbeat", error=reason)
            self.error = reason
            return False
        self.error = ""
        return True
