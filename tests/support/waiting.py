"""Helpers that poll for a condition in another process. They always have a timeout, and return as soon as it is met."""

from __future__ import annotations

import asyncio
import http.client
import inspect
import os
import time
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")

PATIENCE_S = 90.0
"""The default timeout. It is long because missed gossip is repaired only once a minute."""
SLOWNESS = float(os.environ.get("PYCONSUL_TEST_SLOWNESS", "1"))
"""The multiplier for every real-time limit that a test asserts. Use 1 on an idle machine."""
PAUSE_S_MIN, PAUSE_S_MAX = 0.02, 0.2
NOT_YET = (OSError, http.client.HTTPException, ValueError, LookupError)
"""The exceptions that a poll may raise while the polled process is not ready yet."""


def until(look: Callable[[], T], timeout_s: float, *, every_s: float | None = None) -> T:
    """Poll `look` and return its first true result, or its last result on timeout."""
    started_at = time.monotonic()
    while True:
        result, waited_s = look(), time.monotonic() - started_at
        if result or waited_s >= timeout_s:
            return result
        time.sleep(every_s or min(PAUSE_S_MIN + waited_s / 10, PAUSE_S_MAX))


def wait_for(
    look: Callable[[], Any],
    what: str = "condition",
    *,
    timeout_s: float = PATIENCE_S,
    every_s: float | None = None,
    detail: Callable[[], object] | None = None,
    error: type[Exception] = AssertionError,
) -> Any:
    """Poll `look` and return its first true result. `NOT_YET` exceptions count as false. Raises `error` on timeout."""
    last: object = None

    def tried() -> object:
        nonlocal last
        try:
            last = look()
        except NOT_YET as reason:
            last = reason
            return None
        return last

    if result := until(tried, timeout_s, every_s=every_s):
        return result
    raise error(f"{what}: not within {timeout_s:g} s, last: {detail() if detail else repr(last)}")


async def eventually(condition: Callable[[], object], timeout_s: float = PATIENCE_S) -> bool:
    """Poll `condition`, which may be async, and return whether it becomes true. For tests that run an event loop."""
    end = time.monotonic() + timeout_s
    while not (await result if inspect.isawaitable(result := condition()) else result):
        if time.monotonic() >= end:
            return False
        await asyncio.sleep(PAUSE_S_MAX)
    return True


def wait_for_value(look: Callable[[], object], expected: object, description: str) -> None:
    """Wait until `look` returns `expected`. Raises AssertionError on timeout."""
    wait_for(lambda: look() == expected, description, detail=lambda: f"{look()!r} is not {expected!r}")


class QuietPeriod:
    """Tracks a quiet period in which a disturbance count does not grow. Each disturbance restarts the period."""

    def __init__(self, count: Callable[[], int], span_s: float) -> None:
        self._count, self._span_s = count, span_s
        self._seen, self._since = count(), time.monotonic()

    def has_lasted(self) -> bool:
        """Return whether the full period has passed without a disturbance."""
        if (count := self._count()) != self._seen:
            self._seen, self._since = count, time.monotonic()
        return time.monotonic() - self._since >= self._span_s
