"""Waiting for something that other processes bring about: always with a bound, never longer than needed."""

from __future__ import annotations

import http.client
import time
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")

NOT_YET = (OSError, http.client.HTTPException, ValueError, LookupError)
"""What a question raises as long as the one that is asked has not come so far."""


def until(look: Callable[[], T], timeout_s: float, *, every_s: float = 0.2) -> T:
    """What `look` returned last: the first true value, or what it was when time was up."""
    end = time.monotonic() + timeout_s
    while True:
        result = look()
        if result or time.monotonic() >= end:
            return result
        time.sleep(every_s)


def wait_for(
    look: Callable[[], Any],
    *,
    timeout_s: float = 60.0,
    every_s: float = 0.03,
    what: str = "condition",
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
    raise error(f"{what}: not within {timeout_s} s, last: {last!r}")
