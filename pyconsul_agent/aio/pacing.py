"""Spreads a burst of short computations over iterations of the event loop, so that I/O and timers run between them."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Generator

from pyconsul_agent.aio.timeouts import sleep

TURNS_PER_ITERATION = 4
WAKES_PER_ITERATION = 64
ROWS_PER_WAKE = 32
"""The number of rows read by a woken waiter that count as one extra wake-up."""


class Pacer:
    """A limit on work per loop iteration, shared by tasks that do the same kind of work."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(TURNS_PER_ITERATION)

    async def wait_turn(self) -> None:
        """Wait for a turn. At most `TURNS_PER_ITERATION` callers proceed per loop iteration, in call order."""
        async with self._slots:
            await sleep(0)


async def run_paced[T](steps: Generator[None, None, T]) -> T:
    """Run sliced work (`structs.slices`), yielding to the loop between slices, and return its result."""
    try:
        while True:
            next(steps)
            await sleep(0)
    except StopIteration as done:
        result: T = done.value
        return result
    finally:
        steps.close()


class WakeQueue:
    """Wakes waiters in order, at most `WAKES_PER_ITERATION` per loop iteration. The first batch wakes immediately."""

    def __init__(self) -> None:
        self._pending_wakes: deque[tuple[Callable[[], None], int]] = deque()
        self._woken_count = 0

    def wake(self, callback: Callable[[], None], rows: int = 0) -> None:
        """Call `callback`, now or in a later iteration."""
        if self._woken_count >= WAKES_PER_ITERATION:
            self._pending_wakes.append((callback, rows))
            return
        if not self._woken_count:
            asyncio.get_running_loop().call_soon(self._next_iteration)
        self._woken_count += 1 + rows // ROWS_PER_WAKE
        callback()

    def wake_soon(self, callback: Callable[[], None], rows: int = 0) -> None:
        """Like `wake`, but never call `callback` before the current callback has returned."""
        if not self._woken_count and not self._pending_wakes:
            asyncio.get_running_loop().call_soon(self._next_iteration)
        self._pending_wakes.append((callback, rows))

    def _next_iteration(self) -> None:
        self._woken_count = 0
        while self._pending_wakes and self._woken_count < WAKES_PER_ITERATION:
            self.wake(*self._pending_wakes.popleft())
