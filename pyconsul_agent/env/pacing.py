"""Spreads a burst of short computations over iterations of the event loop, so that I/O and timers run between them."""

from __future__ import annotations

import asyncio


class Pacer:
    """Shared by the tasks of one kind of work."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def turn(self) -> None:
        """Returns to at most one caller in an iteration, in the order of the calls."""
        async with self._lock:
            await asyncio.sleep(0)
