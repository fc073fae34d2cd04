"""Ends the backoff of the cache's failing refreshes soon after an outage, without adding load while it lasts.

Each refresh backs off for up to two minutes. In the meantime, one of the failed reads is repeated as a probe. When it
succeeds, all refreshes that wait for the same target try again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from functools import partial
from typing import Any

from pyconsul_agent.agent.cache.table import CacheEntry
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.record import Record

PROBE_INTERVAL_S = 1.0
"""The minimum time between two probes of an agent, whatever their targets."""


class FailedRead(Record, eq=False):
    """A read that waits for its next attempt. `probe` repeats it, and setting `retry_now` ends the wait."""

    entry: CacheEntry
    probe: Callable[[], Awaitable[object]]
    retry_now: asyncio.Event
    ends_wait: Callable[[Any], bool] = lambda reply: True
    """Whether the probe has succeeded if it gets this reply."""


class Outages:
    """The failed reads of each target, such as a datacenter's servers or its leader."""

    def __init__(self, clock: Clock, log: Log) -> None:
        self._clock = clock
        self._log = log
        self._tasks = TaskOwner(log)
        self._reads: dict[Hashable, dict[FailedRead, None]] = {}
        """The waiting reads of each target that is being probed, in the order of their turns."""
        self._turn = asyncio.Lock()

    async def wait(self, target: Hashable, read: FailedRead, span_s: float) -> None:
        """Wait for `span_s`, until the target responds again, or until the caller sets `retry_now`."""
        reads = self._reads.get(target)
        if reads is None:
            reads = self._reads[target] = {}
            self._tasks.keep_running(partial(self._probe_while_needed, target), "cache probe")
        reads[read] = None
        try:
            await interruptible_sleep(span_s, read.retry_now)
        finally:
            del reads[read]

    async def close(self) -> None:
        """Stop probing."""
        await self._tasks.close()

    async def _probe_while_needed(self, target: Hashable) -> None:
        """Send one probe at a time to a target, until no read waits for it."""
        reads = self._reads[target]
        while reads:
            async with self._turn:
                await sleep(PROBE_INTERVAL_S)
            if await self._probe_succeeds(reads):
                for read in reads:
                    read.retry_now.set()
        del self._reads[target]

    async def _probe_succeeds(self, reads: dict[FailedRead, None]) -> bool:
        """Repeat the next read whose entry is in use. Reads take turns, because one may fail for its own reasons."""
        now = self._clock.monotonic()
        read = next((read for read in reads if read.entry.is_in_use(now)), None)
        if read is None:
            return False
        reads[read] = reads.pop(read)
        try:
            reply = await read.probe()
        except ConsulError as error:
            self._log.debug("The cache still cannot be refreshed", error=str(error))
            return False
        return read.ends_wait(reply)


async def interruptible_sleep(span_s: float, wake_event: asyncio.Event) -> None:
    """Sleep for `span_s`, or until `wake_event` is set."""
    with suppress(TimeoutError):
        async with timeout(span_s):
            await wake_event.wait()
