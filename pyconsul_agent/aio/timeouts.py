"""Timeouts for asyncio: a backport of `asyncio.timeout` from later Python versions.

Up to 3.11.3 (Debian 12 has 3.11.2), a task that was once cancelled and continued never gets TimeoutError again: the
timeout's own cancellation propagates and ends the task. `asyncio.TaskGroup` leaves such a stale cancellation on its
parent whenever a child fails while the group is exiting (fixed in 3.13), which is why `aio.tasks.run_until_first_done`
exists.
"""

from __future__ import annotations

import asyncio
import asyncio.tasks
from collections.abc import Callable
from types import TracebackType
from typing import Self

sleep = asyncio.tasks.sleep
"""A private reference to `asyncio.sleep`, so that a test that mocks it does not make an embedded agent spin."""

POLL_S = 0.005


class Timeout(asyncio.Timeout):  # type: ignore[misc]  # final by its marking only
    """A timeout that counts only cancellations after it was entered. Entering it does not yield to the loop."""

    _initial_cancel_count = 0

    async def __aenter__(self) -> Self:
        self._initial_cancel_count = _cancellation_count()
        await super().__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await super().__aexit__(kind, error, traceback)
        self._task = None  # a cancelled task keeps its traceback, whose frames may refer to this timeout
        if self.expired() and kind is asyncio.CancelledError and _cancellation_count() <= self._initial_cancel_count:
            raise TimeoutError from error


def _cancellation_count() -> int:
    task = asyncio.current_task()
    return task.cancelling() if task is not None else 0


def timeout(delay_s: float | None) -> Timeout:
    """Like `asyncio.timeout`: raise TimeoutError if the block exceeds `delay_s` seconds. None means no limit."""
    return Timeout(None if delay_s is None else asyncio.get_running_loop().time() + delay_s)


def timeout_at(deadline: float | None) -> Timeout:
    """Like `asyncio.timeout_at`: raise TimeoutError if the block is still running at loop time `deadline`."""
    return Timeout(deadline)


async def poll_until(condition: Callable[[], object], deadline: float) -> None:
    """Wait until `condition()` is true, or until loop time `deadline`.

    This is for rare, short waits on state that changes with every request, where a `Notifier` would slow those down.
    """
    while not condition() and asyncio.get_running_loop().time() < deadline:
        await sleep(POLL_S)
