"""Rate and concurrency limits for certificate signing: `CSRMaxPerSecond` and `CSRMaxConcurrent`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.errors import RPCError
from pyconsul_agent.structs.connect_ca import RATE_LIMITED

SIGNING_WAIT_MAX_S = 0.5


class SigningLimiter:
    """Spaces signing requests evenly. If there is no rate limit, it limits their concurrency instead."""

    def __init__(self) -> None:
        self._last_slot_at = float("-inf")
        self._running_count = 0
        self._slot_freed = asyncio.Event()

    @asynccontextmanager
    async def wait_turn(self, per_second: float, concurrent_max: int) -> AsyncIterator[None]:
        """Wait for a turn to sign. A limit of 0 is disabled.

        Raises RPCError if the wait would exceed `SIGNING_WAIT_MAX_S`.
        """
        if per_second > 0:
            await self._pace(1 / per_second)
        elif concurrent_max > 0:
            await self._wait_for_slot(concurrent_max)
        self._running_count += 1
        try:
            yield
        finally:
            self._running_count -= 1
            self._slot_freed.set()

    async def _pace(self, interval_s: float) -> None:
        now = asyncio.get_running_loop().time()
        slot_at = max(now, self._last_slot_at + interval_s)
        if slot_at - now > SIGNING_WAIT_MAX_S:
            raise RPCError(RATE_LIMITED)
        self._last_slot_at = slot_at
        await sleep(slot_at - now)

    async def _wait_for_slot(self, limit: int) -> None:
        try:
            async with timeout(SIGNING_WAIT_MAX_S):
                while self._running_count >= limit:
                    self._slot_freed.clear()
                    await self._slot_freed.wait()
        except TimeoutError:
            raise RPCError(RATE_LIMITED) from None
