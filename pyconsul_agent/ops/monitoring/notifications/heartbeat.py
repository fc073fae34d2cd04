"""Calls a monitoring service at regular intervals, so that it can raise the alarm when the servers cannot."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import ConsulError, DeliveryError
from pyconsul_agent.ops.monitoring.notifications.last_delivery import DELIVERED, FAILED, PAUSED, LastDelivery
from pyconsul_agent.ops.monitoring.problems.monitor import BATCH_S, ProblemMonitor

HEARTBEAT_TASK = "heartbeat"
COMMIT_TIMEOUT_S = 10.0
RETRY_DELAY_S = 10.0
FIRST_CALL_DELAY_S_MAX = 60.0
"""A server makes its first call only after an interval or this time, so that a crash loop does not look healthy."""


class Heartbeat:
    """Runs on every server, but only the leader calls.

    `call` requests a URL, and raises DeliveryError. `is_blocked` returns whether a critical message reaches nobody.
    """

    def __init__(
        self,
        monitor: ProblemMonitor,
        clock: Clock,
        log: Log,
        call: Callable[[str], Awaitable[str]],
        is_blocked: Callable[[], bool],
    ) -> None:
        self._monitor = monitor
        self._raft = monitor.raft
        self._is_blocked = is_blocked
        self._pause_reason: str | None = None
        self._now = clock.monotonic
        self._log = log
        self._call = call
        self.url = ""
        """The URL to call, or empty for none."""
        self._interval_s = FIRST_CALL_DELAY_S_MAX
        self._called_at = self._now()
        self._wait_s_max = FIRST_CALL_DELAY_S_MAX
        self._reconfigured = Notifier()
        self.error: str | None = None
        """Why the last call failed, while this server is the leader."""
        self.last_delivery = LastDelivery(self._now)

    def configure(self, url: str, interval_s: float) -> None:
        """Apply new settings."""
        if url != self.url:
            self.error = None
            self.last_delivery.forget()
        self.url = url
        self._interval_s = interval_s
        self._reconfigured.notify()

    async def run(self) -> None:
        """Call the URL after each interval, until cancelled."""
        while True:
            await self._reconfigured.until(lambda: self.url)
            if not self._raft.is_leader:
                self.error = None
                self.last_delivery.forget()
                await self._monitor.changed.after(self._monitor.changed.version)
                await sleep(BATCH_S)
                continue
            try:
                async with timeout(self._called_at + min(self._interval_s, self._wait_s_max) - self._now()):
                    await self._reconfigured.after(self._reconfigured.version)
            except TimeoutError:
                self._called_at = self._now()
                self._wait_s_max = RETRY_DELAY_S
                if await self._beat():
                    self._wait_s_max = math.inf

    def _is_paused(self) -> bool:
        reason = None
        # If this task paused for its own failures, it would skip the step that fails, and seem to have recovered.
        if set(self._log.defects.failing_kinds(is_monitoring=True)) - {HEARTBEAT_TASK}:
            reason = "a monitoring task keeps failing"
        elif self._is_blocked():
            reason = "a critical message reaches no receiver"
        if reason and reason != self._pause_reason:
            self._log.warn("pausing the heartbeat", reason=reason)
        self._pause_reason = reason
        return reason is not None

    async def _beat(self) -> bool:
        """Commit an entry, and then call the URL. Return whether both succeeded."""
        try:
            async with timeout(COMMIT_TIMEOUT_S):
                await self._raft.barrier()
        except ConsulError, TimeoutError:
            self._log.debug("skipped a heartbeat, because the cluster cannot commit")
            self.last_delivery.record(PAUSED)
            return False
        if self._is_paused():  # only after the commit does a new leader have its predecessor's incidents
            self.last_delivery.record(PAUSED)
            return False
        try:
            await self.send()
        except DeliveryError as error:
            reason = str(error)
            if reason != self.error:
                self._log.warn("failed to send a heartbeat", error=reason)
            self.error = reason
            return False
        self.error = None
        return True

    async def send(self) -> str:
        """Call the URL now, record the outcome, and return the response. Raises DeliveryError."""
        try:
            response = await self._call(self.url)
        except DeliveryError:
            self.last_delivery.record(FAILED)
            raise
        self.last_delivery.record(DELIVERED)
        return response
