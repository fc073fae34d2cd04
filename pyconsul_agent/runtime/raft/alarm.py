"""The timer for the raft core's deadline, which changes with almost every message and mostly to a later time."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from pyconsul_agent.env.base import Clock

RESOLUTION_S = 0.001
"""uvloop rounds a delay to this. A timer that fired early would be set again and again, so delays are rounded up."""


class Alarm:
    """Calls `callback` once, at the earliest time requested since the previous call."""

    def __init__(self, clock: Clock, callback: Callable[[], None]) -> None:
        self._clock = clock
        self._callback = callback
        self._timer: asyncio.TimerHandle | None = None
        self._due_at = 0.0

    def schedule_by(self, due_at: float) -> None:
        """Schedule the callback to run no later than `due_at`, measured on the boot clock.

        Event loop timers pause during suspend, so an overdue one is reset.
        """
        now = self._clock.boottime()
        if self._timer is None or not now < self._due_at <= due_at:
            self.cancel()
            self._due_at = due_at
            steps = max(math.ceil((due_at - now) / RESOLUTION_S), 1)
            self._timer = asyncio.get_running_loop().call_later(steps * RESOLUTION_S, self._fire)

    def cancel(self) -> None:
        """Cancel the pending call, if any."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _fire(self) -> None:
        self._timer = None
        self._callback()
