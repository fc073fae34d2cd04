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
DISTANT_SPACING = 32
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
        self._instants: dict[int, dict[DeadlineWaiter, None]] = {}
        self._order: list[int] = []
        self._count = 0
        self._timer: asyncio.TimerHandle | None = None
        self._armed_instant = 0
        self._last_fired = 0
        """The latest instant that fired.

        Nothing is added to it again: an item that re-registers from its callback would fire immediately, and would do
        so forever on a loop whose clock does not advance during callbacks.
        """

    def __len__(self) -> int:
        return self._count

    def add(self, item: DeadlineWaiter, when_s: float) -> int:
        """Call `item.late()` when the loop's clock reaches `when_s`. Return the instant to pass to `remove`."""
        instant = int(when_s / RESOLUTION_S) + 1
        if when_s - asyncio.get_running_loop().time() > DISTANT_DEADLINE_S:
            instant += -instant % DISTANT_SPACING
        instant = max(instant, self._last_fired + 1)
        waiters = self._instants.get(instant)
        if waiters is None:
            waiters = self._instants[instant] = {}
            heappush(self._order, instant)
        self._count += item not in waiters
        waiters[item] = None
        if self._timer is None or instant < self._armed_instant:
            self._arm()
        return instant

    def remove(self, item: DeadlineWaiter, instant: int) -> None:
        """Cancel the item's deadline. Do nothing if it has already fired."""
        waiters = self._instants.get(instant)
        if waiters is not None and item in waiters:
            del waiters[item]
            self._count -= 1
            if not self._count:
                self._instants.clear()
                self._order.clear()
                self._arm()

    def _arm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._count:
            self._armed_instant = self._order[0]
            self._timer = asyncio.get_running_loop().call_at(self._armed_instant * RESOLUTION_S, self._fire)

    def _fire(self) -> None:
        """Fire the earliest group of deadlines and any others that are due. Callbacks may add and remove deadlines."""
        self._timer = None
        now = max(
            asyncio.get_running_loop().time(), self._armed_instant * RESOLUTION_S
        )  # some loops round the time down
        try:
            while self._order and self._order[0] * RESOLUTION_S <= now:
                self._last_fired = self._order[0]
                waiters = self._instants[self._last_fired]
                for item in list(waiters):
                    if item in waiters:
                        del waiters[item]
                        self._count -= 1
                        item.on_deadline()
                if self._order and self._order[0] == self._last_fired:  # otherwise all deadlines were removed
                    del self._instants[heappop(self._order)]
        finally:
            self._arm()  # a failing callback must not leave the other deadlines without a timer
