"""Spreads out the attempts of many waiters for one lock. No I/O.

A release wakes every waiter, and each attempt is an entry in the Raft log, even if it fails. So a waiter that has lost
a race draws a random delay before its next attempt. As in Wi-Fi's collision avoidance, the delay runs down only while
the lock is free, and what is left of it carries over to the next release. Long waiters therefore come first, and the
lock stays free only for the shortest of all delays.

A busy process has a waiter from its queue (`lock_queue.py`) ready at every release, which normally takes the lock at
once. One in `TURNS_PER_PAUSE` pauses first, to give other processes their turn. They have to find that pause: the lock
also looks free while the busy process's write is in flight, and each attempt at such a moment would fail and lengthen
their delay. A waiter that has lost a race therefore waits for a gap: the lock must stay free for longer than a write
takes, but not as long as a pause. Other clients may never leave a gap, so it waits only for a limited number of turns.
"""

from __future__ import annotations

import random

GROWTH_FACTOR = 8
DELAY_S_MAX = 1.0
LOST_RACES_MAX = 4
TURNS_PER_PAUSE = 8
PAUSE_WRITES = (4.0, 6.0)
"""The shortest and longest pause, as multiples of the duration of a write."""
GAP_WRITES = (1.5, 2.5)
"""The shortest and longest gap that a waiter requires, in the same unit."""
GAP_S_MAX = DELAY_S_MAX / 2


class ContentionBackoff:
    """The backoff state of one client that is waiting for a lock."""

    def __init__(self) -> None:
        self._lost_race_count = 0
        self._backoff_left_s = 0.0
        self._free_since: float | None = None
        self._gap_s = 0.0
        self._missed_turn_count = 0
        """How many turns have gone to others since the delay ran out."""

    def note_lost_race(self, took_s: float) -> None:
        """Choose a new random delay. `took_s`, the failed attempt's duration, estimates the collision window."""
        self._lost_race_count = min(self._lost_race_count + 1, LOST_RACES_MAX)
        window_s = min(took_s * GROWTH_FACTOR**self._lost_race_count, DELAY_S_MAX)
        self._backoff_left_s = random.uniform(0, window_s)  # noqa: S311
        self._gap_s = min(took_s * random.uniform(*GAP_WRITES), GAP_S_MAX)  # noqa: S311
        self._missed_turn_count = 0
        self._free_since = None

    def give_way(self, took_s: float) -> None:
        """Choose a random delay that lets other processes go first. `took_s` is the duration of a write."""
        shortest_s, longest_s = (min(took_s * writes, DELAY_S_MAX) for writes in PAUSE_WRITES)
        self._backoff_left_s = random.uniform(shortest_s, longest_s)  # noqa: S311
        self._free_since = None

    def delay_s(self, now: float, *, is_free: bool) -> float:
        """Return how much longer to wait before the next attempt, given whether the lock is currently free."""
        if not is_free:
            self._note_taken(now)
            return 0
        if self._free_since is None:
            self._free_since = now
        attempt_at = self._free_since + max(self._backoff_left_s, self._gap_s)
        return max(attempt_at - now, 0)

    def _note_taken(self, now: float) -> None:
        if self._free_since is None:
            return
        self._backoff_left_s = max(self._backoff_left_s - (now - self._free_since), 0)
        self._free_since = None
        if not self._backoff_left_s:
            self._missed_turn_count += 1
        if self._missed_turn_count > TURNS_PER_PAUSE:
            self._gap_s = 0.0
