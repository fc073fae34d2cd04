"""Waiting for something that other processes bring about: always with a bound, never longer than needed."""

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
"""For whatever must happen at all. What gossip misses is made up for by rounds that are a minute apart."""
SLOWNESS = float(os.environ.get("PYCONSUL_TEST_SLOWNESS", "1"))
"""The factor on every promised time that a test asserts in real time. 1 is for a quiet machine."""
PAUSE_S_MIN, PAUSE_S_MAX = 0.02, 0.2
NOT_YET = (OSError, http.client.HTTPException, ValueError, LookupError)
"""What a question raises as long as the one that is asked has not come so far."""


def until(look: Callable[[], T], timeout_s: float, *, every_s: float | None = None) -> T:
    """What `look` returned last: the first true value, or what it was when time was up."""
    began = time.monotonic()
    while True:
        result, waited_s = look(), time.monotonic() - began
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
    """What `look` gives as soon as it is true; `NOT_YET` counts as false. Raises `error` when time is up."""
    last: object = None

    def tried() -> object:
        nonlocal last
        try:
            last = look()
        except NOT_YET as reason:
            last = reason
            return None
        return last

    if found := until(tried, timeout_s, every_s=every_s):
        return found
    raise error(f"{what}: not within {timeout_s:g} s, last: {detail() if detail else repr(last)}")


async def eventually(holds: Callable[[], object], timeout_s: float = PATIENCE_S) -> bool:
    """Whether `holds`, which may be a coroutine function, comes to be true. For tests that run an event loop."""
    end = time.monotonic() + timeout_s
    while not (await result if inspect.isawaitable(result := holds()) else result):
        if time.monotonic() >= end:
            return False
        await asyncio.sleep(PAUSE_S_MAX)
    return True


def becomes(look: Callable[[], object], wanted: object, what: str) -> None:
    """Return when `look` gives `wanted`. Raises AssertionError."""
    wait_for(lambda: look() == wanted, what, detail=lambda: f"{look()!r} is not {wanted!r}")


class Calm:
    """A span of time in which a count of disturbances does not grow. Each one begins the span anew."""

    def __init__(self, count: Callable[[], int], span_s: float) -> None:
        self._count, self._span_s = count, span_s
        self._seen, self._since = count(), time.monotonic()

    def has_lasted(self) -> bool:
        """Whether the whole span has passed by now."""
        if (count := self._count()) != self._seen:
            self._seen, self._since = count, time.monotonic()
        return time.monotonic() - self._since >= self._span_s
