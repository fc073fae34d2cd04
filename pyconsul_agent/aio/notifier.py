"""`Notifier`, a condition that cannot lose a wake-up, because the waiter passes the version that it has seen.

An `asyncio.Event` that is cleared or replaced loses any change between checking the state and waiting, if there is an
`await` between the two. Every wait on a `Notifier` takes a version or a predicate.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from pyconsul_agent.aio.timeouts import timeout_at


class Notifier:
    """Counts the changes of some state, for any number of waiters."""

    __slots__ = ("_waiters", "version")

    def __init__(self) -> None:
        self.version = 0
        self._waiters: dict[asyncio.Future[None], None] = {}

    def notify(self) -> None:
        """Record a state change. Waiters run in a later callback."""
        self.version += 1
        if self._waiters:
            waiters, self._waiters = self._waiters, {}
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    async def after(self, seen_version: int) -> None:
        """Wait until `version` differs from `seen_version`. Read `seen_version` before checking the state."""
        if self.version == seen_version:
            waiter = asyncio.get_running_loop().create_future()
            self._waiters[waiter] = None
            try:
                await waiter
            finally:
                self._waiters.pop(waiter, None)

    async def until(self, predicate: Callable[[], object], deadline: float | None = None) -> bool:
        """Wait until `predicate()` is true or the loop's clock reaches `deadline`. Return whether it is true."""
        try:
            async with timeout_at(deadline) as limit:
                while not predicate():
                    await self.after(self.version)
        except TimeoutError:
            if not limit.expired():
                raise
            return bool(predicate())
        return True
