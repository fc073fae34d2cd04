"""Multiplexes many deadlines onto one event loop timer, for waits that usually end early.

A loop timer costs half a kilobyte and a microsecond to create and cancel, and ten thousand blocked reads with their
connections would need twenty thousand. Here, deadlines are grouped by instant. Instants are `RESOLUTION_S` apart, or
one second for deadlines more than `DISTANT_DEADLINE_S` away. A deadline fires up to that much late, but never early.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Protocol

RESOLUTION_S = 1 / 32
DISTANT_DEADLINE_S = 32.0
DISTANT_SPACING_TICKS = 32
"""The spacing of distant deadline groups, in units of `RESOLUTION_S`.

This limits the groups to a few thousand, since an empty group is kept until it is due.
"""


def caller_clock(loop: asyncio.AbstractEventLoop) -> Callable[[], float]:
    """Return the clock of the agent's callers. This is the loop's clock, unless a test can fast-forward the loop."""
    return getattr(loop, "outside_time", loop.time)


class DeadlineWaiter(Protocol):
    """An object that is notified when its deadline expires."""

    def on_deadline(self) -> None:
        """Handle the expiry of the deadline."""


class Deadlines:
    """A scheduler for the deadlines of one event loop. Use it only on that loop. It sets no timer while it is empty."""

    def __init__(self) -> None:
        self._waiters_by_tick: dict[int, dict[DeadlineWaiter, None]] = {}
        self._order: list[int] = []
        self._count = 0
        self._timer: asyncio.TimerHandle | None = None
        self._armed_tick = 0
        self._last_fired_tick = 0
        """The latest instant that fired.

        Nothing is added to it again: an item that re-registers from its callback would fire immediately, and would do
        so forever on a loop whose clock does not advance during callbacks.
        """

    def __len__(self) -> int:
        return self._count

    def add(self, item: DeadlineWaiter, deadline: float) -> int:
        """Call `item.on_deadline()` when the loop's clock reaches `deadline`. Return the instant for `remove`."""
        tick = int(deadline / RESOLUTION_S) + 1
        if deadline - asyncio.get_running_loop().time() > DISTANT_DEADLINE_S:
            tick += -tick % DISTANT_SPACING_TICKS
        tick = max(tick, self._last_fired_tick + 1)
        waiters = self._waiters_by_tick.get(tick)
        if waiters is None:
            waiters = self._waiters_by_tick[tick] = {}
            heappush(self._order, tick)
        self._count += item not in waiters
        waiters[item] = None
        if self._timer is None or tick < self._armed_tick:
            self._arm()
        return tick

    def remove(self, item: DeadlineWaiter, tick: int) -> None:
        """Cancel the item's deadline. Do nothing if it has already fired."""
        waiters = self._waiters_by_tick.get(tick)
        if waiters is not None and item in waiters:
            del waiters[item]
            self._count -= 1
            if not self._count:
                self._waiters_by_tick.clear()
                self._order.clear()
                self._arm()

    def _arm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._count:
            self._armed_tick = self._order[0]
            self._timer = asyncio.get_running_loop().call_at(self._armed_tick * RESOLUTION_S, self._fire)

    def _fire(self) -> None:
        """Fire the earliest group of deadlines and any others that are due. Callbacks may add and remove deadlines."""
        self._timer = None
        now = max(asyncio.get_running_loop().time(), self._armed_tick * RESOLUTION_S)  # some loops round the time down
        try:
            while self._order and self._order[0] * RESOLUTION_S <= now:
                self._last_fired_tick = self._order[0]
                waiters = self._waiters_by_tick[self._last_fired_tick]
                for item in list(waiters):
                    if item in waiters:
                        del waiters[item]
                        self._count -= 1
                        item.on_deadline()
                if self._order and self._order[0] == self._last_fired_tick:  # otherwise all deadlines were removed
                    del self._waiters_by_tick[heappop(self._order)]
        finally:
            self._arm()  # a failing callback must not leave the other deadlines without a timer
