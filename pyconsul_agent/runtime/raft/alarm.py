"""The timer for the raft core's deadline, which changes with almost every message and mostly to a later time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from pyconsul_agent.env.base import Clock

TIMER_MIN_S = 1e-6
"""The core's clock and the loop's may round differently: time must pass before the next look."""


class Alarm:
    """Calls `ring` once, at the earliest time that was asked for since it last did."""

    def __init__(self, clock: Clock, ring: Callable[[], None]) -> None:
        self._clock = clock
        self._ring = ring
        self._timer: asyncio.TimerHandle | None = None
        self._due = 0.0

    def no_later_than(self, due: float) -> None:
        """`due` is boot time. The loop's timers stand still in a suspend, so one that is overdue is set anew."""
        now = self._clock.boottime()
        if self._timer is None or not now < self._due <= due:
            self.cancel()
            self._due = due
            self._timer = asyncio.get_running_loop().call_later(max(due - now, TIMER_MIN_S), self._fire)

    def cancel(self) -> None:
        """Do not ring."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _fire(self) -> None:
        self._timer = None
        self._ring()
