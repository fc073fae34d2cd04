"""Finds out when a result that depends on the time must be computed again."""

from __future__ import annotations

import math

from pyconsul_agent.env.base import Clock

WALL_CLOCK_TRUST_S = 60.0
"""How long a comparison with the wall clock stays valid, since that clock may be set."""


class Deadline:
    """Compares times with the clock, and remembers when the first of its results will change."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.now = clock.monotonic
        self._changes_at = math.inf

    def wall_s(self) -> int:
        """Return the Unix time."""
        return self._clock.wall_ns() // 10**9

    def has_passed(self, moment: float) -> bool:
        """Return whether a monotonic time has passed."""
        if moment <= self.now():
            return True
        self._changes_at = min(self._changes_at, moment)
        return False

    def has_passed_wall(self, unix_s: float) -> bool:
        """Return whether a Unix time has passed."""
        return self.has_passed(self.now() + min(unix_s - self.wall_s(), WALL_CLOCK_TRUST_S))

    def take_expired(self) -> bool:
        """Return whether an earlier result may have changed. If so, start again."""
        if self.now() < self._changes_at:
            return False
        self._changes_at = math.inf
        return True
