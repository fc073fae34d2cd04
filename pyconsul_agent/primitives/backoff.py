"""Exponential backoff, shared by all retry loops. Callers count the failures and add jitter."""

from __future__ import annotations

from math import inf


def backoff_s(failures: int, first_s: float, max_s: float = inf, *, growth: float = 2.0) -> float:
    """Return `first_s` multiplied by `growth` for each consecutive failure, up to `max_s`.

    >>> [backoff_s(failures, 0.5, 3.0) for failures in (0, 1, 2, 3, 5000)]
    [0.5, 1.0, 2.0, 3.0, 3.0]
    """
    return min(first_s * growth ** min(failures, 64), max_s)
