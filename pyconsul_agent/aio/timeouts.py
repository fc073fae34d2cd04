"""Timeouts that leave no reference cycle behind, and a `sleep` that tests cannot mock by accident."""

from __future__ import annotations

import asyncio
import asyncio.tasks
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Self

sleep = asyncio.tasks.sleep
"""A private reference to `asyncio.sleep`, so that a test that mocks it does not make an embedded agent spin."""

POLL_S = 0.005


class Timeout(asyncio.Timeout):  # type: ignore[misc]  # final by its marking only
    """A timeout that lets go of its task when the block ends."""

    if TYPE_CHECKING:  # the base class is declared as returning its own type

        async def __aenter__(self) -> Self: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await super().__aexit__(kind, error, traceback)
        self._task = None  # a cancelled task keeps its traceback, whose frames may refer to this timeout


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
