"""Waits that poll for a condition. They return as soon as it is met, and raise on timeout with what they last saw.

`wait_for` and `wait_for_value` block. `eventually` and `eventually_equals` are for code that runs on an event loop.
Where a timeout is not a failure, branch on `holds_within`, or wrap a wait in `suppress(TimedOut)`.
"""

from __future__ import annotations

import asyncio
import http.client
import inspect
import linecache
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from pyconsul_agent.aio.timeouts import timeout

Look = Callable[[], Any]
Errors = tuple[type[Exception], ...]

PATIENCE_S = 90.0
"""The default timeout. It is long because missed gossip is repaired only once a minute."""
PAUSE_S_MIN, PAUSE_S_MAX = 0.02, 0.2
NOT_YET = (OSError, http.client.HTTPException, ValueError, LookupError)
"""The exceptions that a poll may raise while the polled process is not ready yet."""


class TimedOut(AssertionError):
    """A condition did not become true in time."""


def wait_for(
    look: Look,
    what: str = "condition",
    *,
    timeout_s: float = PATIENCE_S,
    every_s: float | None = None,
    detail: Look | None = None,
    error: type[Exception] = TimedOut,
    tolerate: Errors = NOT_YET,
) -> Any:
    """Poll `look` and return its first true result. The exceptions in `tolerate` count as false.

    Raises `error` on timeout, with the result of `detail` or else the last result or exception of `look`.
    """
    last: object = None

    def holds() -> bool:
        nonlocal last
        try:
            last = look()
        except tolerate as reason:
            last = reason
            return False
        return bool(last)

    if holds_within(holds, timeout_s, every_s=every_s):
        return last
    seen = detail() if detail else repr(last)
    raise error(_timeout_message(look, what, timeout_s, seen))


def wait_for_value(
    look: Look, expected: object, description: str, *, timeout_s: float = PATIENCE_S, tolerate: Errors = NOT_YET
) -> None:
    """Wait until `look` returns `expected`. Raises TimedOut with the last result or tolerated exception."""
    last: object = None

    def matches() -> bool:
        nonlocal last
        try:
            last = look()
        except tolerate as reason:
            last = reason
            return False
        return last == expected

    if not holds_within(matches, timeout_s):
        raise TimedOut(_timeout_message(look, description, timeout_s, f"{last!r} is not {expected!r}"))


async def eventually(
    look: Look,
    what: str = "condition",
    *,
    timeout_s: float = PATIENCE_S,
    every_s: float | None = None,
    detail: Look | None = None,
) -> Any:
    """Poll `look` on the running loop's clock, real or virtual, and return its first true result.

    Raises TimedOut with the result of `detail` or else the last result of `look`. Both may be async. Every exception
    of `look` propagates, and a call that is still running at the timeout is cancelled.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    last: object = TimeoutError("the first poll did not return")

    async def holds() -> bool:
        nonlocal last
        result = look()
        if inspect.isawaitable(result):
            try:
                async with timeout(deadline - loop.time()) as limit:
                    result = await result
            except TimeoutError:
                if limit.expired():
                    return False
                raise
        last = result
        return bool(result)

    if await holds_within_async(holds, timeout_s, every_s=every_s):
        return last
    seen = await _result_of(detail) if detail else repr(last)
    raise TimedOut(_timeout_message(look, what, timeout_s, seen))


async def eventually_equals(look: Look, expected: object, *, timeout_s: float = PATIENCE_S) -> None:
    """Wait on the running loop until `look`, which may be async, returns `expected`. Raises TimedOut."""
    last: object = None

    async def matches() -> bool:
        nonlocal last
        last = await _result_of(look)
        return last == expected

    await eventually(matches, _source_of(look), timeout_s=timeout_s, detail=lambda: f"{last!r} is not {expected!r}")


def holds_within(look: Look, timeout_s: float, *, every_s: float | None = None) -> bool:
    """Return whether `look` becomes true in time, for a caller that acts on both outcomes."""
    started_at = time.monotonic()
    while not look():
        waited_s = time.monotonic() - started_at
        if waited_s >= timeout_s:
            return False
        time.sleep(every_s or _pause_s(waited_s))
    return True


async def holds_within_async(look: Look, timeout_s: float, *, every_s: float | None = None) -> bool:
    """Do what `holds_within` does, on the running loop's clock. `look` may be async, and is never cancelled."""
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    while not await _result_of(look):
        waited_s = loop.time() - started_at
        if waited_s >= timeout_s:
            return False
        await asyncio.sleep(every_s or _pause_s(waited_s))
    return True


def _pause_s(waited_s: float) -> float:
    """Return the pause before the next poll. It starts short, because most conditions are met almost at once."""
    return min(PAUSE_S_MIN + waited_s / 10, PAUSE_S_MAX)


async def _result_of(look: Look) -> Any:
    result = look()
    return await result if inspect.isawaitable(result) else result


def _timeout_message(look: Look, what: str, timeout_s: float, seen: object) -> str:
    return f"{what}: not within {timeout_s:g} s, last: {seen}\npolled {_source_of(look)}"


def _source_of(look: Look) -> str:
    """Return the location and the first line of a condition. They say more than a last result of False."""
    while isinstance(look, partial):
        look = look.func
    code = getattr(look, "__code__", None)
    if code is None:
        return repr(look)
    line = linecache.getline(code.co_filename, code.co_firstlineno)
    return f"{code.co_filename}:{code.co_firstlineno}: {line.strip()}"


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
