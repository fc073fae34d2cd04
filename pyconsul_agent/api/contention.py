"""Spreads out the attempts of many waiters for one lock. No I/O.

A release wakes every waiter, and each attempt is an entry in the Raft log, even if it fails. So a waiter that has lost
a race draws a random delay before its next attempt. As in Wi-Fi's collision avoidance, the delay runs down only while
the lock is free, and what is left of it carries over to the next release. Long waiters therefore come first, and the
lock stays free only for the shortest of all delays.

A waiter that was queued behind another in its process (`lock_queue.py`) also starts with a delay. Otherwise a busy
process would have a waiter without a delay ready at every release, and another process that had once lost a race would
hardly ever find the lock free.
"""

from __future__ import annotations

import random

GROWTH_FACTOR = 8
DELAY_S_MAX = 1.0
LOST_RACES_MAX = 4


class ContentionBackoff:
    """The backoff state of one client that is waiting for a lock."""

    def __init__(self) -> None:
        self._lost_race_count = 0
        self._backoff_left_s = 0.0
        self._free_since: float | None = None

    def note_lost_race(self, took_s: float) -> None:
        """Choose a new random delay. `took_s`, the failed attempt's duration, estimates the collision window."""
        self._lost_race_count = min(self._lost_race_count + 1, LOST_RACES_MAX)
        self._choose_delay(took_s * GROWTH_FACTOR**self._lost_race_count)

    def give_way(self, took_s: float) -> None:
        """Choose a random delay that lets other processes go first. `took_s` is the duration of a write."""
        self._choose_delay(took_s * GROWTH_FACTOR)

    def _choose_delay(self, window_s: float) -> None:
        self._backoff_left_s = random.uniform(0, min(window_s, DELAY_S_MAX))  # noqa: S311
        self._free_since = None

    def delay_s(self, now: float, *, is_free: bool) -> float:
        """Return how much longer to wait before the next attempt, given whether the lock is currently free."""
        if self._free_since is not None:
            self._backoff_left_s = max(self._backoff_left_s - (now - self._free_since), 0)
        self._free_since = now if is_free else None
        return self._backoff_left_s if is_free else 0
