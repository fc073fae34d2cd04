"""Tracks recent signs of overload: event loop delays, file descriptor exhaustion and rejected requests."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping

REFUSAL_SHOWN_S = 20.0
"""How long a refused request or a lack of file descriptors continues to be reported as a finding."""
LATE_TIMER_S = 1.0
LATE_COUNT_MIN = 3
"""The number of delays needed for a finding.

A single pause, such as a VM migration, would be over before anyone saw the finding.
"""
LATE_WINDOW_S = 60.0
LATE_SHOWN_S = 20.0


class OverloadTracker:
    """Samples the process's load and the rejection counters of its limits. All times are monotonic seconds."""

    def __init__(self) -> None:
        self._late_timers: deque[tuple[float, float]] = deque(maxlen=LATE_COUNT_MIN)
        """The firing time and delay of the most recent timers that fired late."""
        self._out_of_descriptors_at = -math.inf
        self._refusals: dict[str, tuple[int, float]] = {}
        """The total number of refusals and the time of its last increase, by configuration key."""

    def sample(self, now: float, *, late_s: float, has_descriptors: bool) -> None:
        """Record how late a timer fired, and whether a new client would get a file descriptor."""
        if late_s >= LATE_TIMER_S:
            self._late_timers.append((now, late_s))
        if not has_descriptors:
            self._out_of_descriptors_at = now

    def loop_late_s(self, now: float) -> float:
        """Return the longest recent event loop delay if the loop has been delayed repeatedly, otherwise 0."""
        if len(self._late_timers) < LATE_COUNT_MIN:
            return 0.0
        (first_at, _), (last_at, _) = self._late_timers[0], self._late_timers[-1]
        if last_at - first_at > LATE_WINDOW_S or now - last_at > LATE_SHOWN_S:
            return 0.0
        return max(late_s for _, late_s in self._late_timers)

    def lacks_descriptors(self, now: float) -> bool:
        """Return whether the agent has recently had no file descriptors for new clients."""
        return now - self._out_of_descriptors_at < REFUSAL_SHOWN_S

    def limits_reached(self, totals: Mapping[str, int], now: float) -> tuple[str, ...]:
        """Return the keys of the limits that have recently refused a request.

        `totals` contains the counts since startup.
        """
        for key, total in totals.items():
            if key not in self._refusals or self._refusals[key][0] != total:
                self._refusals[key] = total, now
        return tuple(key for key, (_, refused_at) in self._refusals.items() if now - refused_at < REFUSAL_SHOWN_S)
