"""Connection limits by kind of request ("lanes"), so that a burst of one kind delays no other. No I/O."""

from __future__ import annotations

import math
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Protocol
from weakref import WeakValueDictionary

from pyconsul_agent.api.transport import is_blocking, parameter

RESERVED = 4
"""Connections for each of: renewals of sessions, releases, updates of checks."""
IDLE_S = 5.0
RESERVED_IDLE_S = 15.0
"""Longer than the usual time between renewals, which then need no new connection from an agent that is full."""
IDLE_MAX = 4
"""Connections for calls that a quiet blocking client keeps. It has no timer that could close them later."""
WATCHES_MIN = 8
"""So many blocking queries a process keeps also at an agent that is full."""
HALVING_S = 70.0
"""Between two halvings of that limit. By then the blocking queries above the first have ended."""
HALVED_S = 3600.0
"""How long the lower limit holds."""
_RELEASES = ("/v1/session/destroy/", "/v1/agent/service/deregister/")
_CHECK_UPDATES = tuple(f"/v1/agent/check/{verb}/" for verb in ("update", "pass", "warn", "fail"))


@dataclass(frozen=True, slots=True)
class Limits:
    """How many requests a process has open at one agent, which takes 200 connections from one address.

    Excess `calls` are queued. Excess `watches` (blocking queries) poll once a second instead of blocking.
    """

    calls: int = 16
    watches: int = 32

    def __post_init__(self) -> None:
        for name, number in (("calls", self.calls), ("watches", self.watches)):
            if not isinstance(number, int) or number < 1:
                raise ValueError(f"the limit of {name} must be a whole number above 0: {number!r}")


class Turn(Protocol):
    """A request's place in a lane."""

    def set(self) -> None:
        """Wake the request, if it waits."""


class Lane:
    """Requests in the order of their arrival, of which the first `size` may use a connection.

    A request appends itself to `turns`, and in a `finally` removes itself and calls `wake`. These are single operations
    on a list, so neither threads nor signal handlers need a lock, and an exception at any point loses no place.
    """

    def __init__(self, size: int, idle_s: float, idle_max: int = 1) -> None:
        self.size, self.idle_s, self.idle_max = size, idle_s, idle_max
        self.turns: list[Turn] = []

    def admits(self, turn: Turn) -> bool:
        """Whether it is among the first."""
        return turn in self.turns[: self.size]

    def wake(self) -> None:
        """Tell those who have moved up."""
        for turn in self.turns[: self.size]:
            turn.set()


class Lanes:
    """The lanes to one agent."""

    def __init__(self, limits: Limits) -> None:
        self.calls = Lane(limits.calls, IDLE_S, IDLE_MAX)
        self.watches = Lane(limits.watches, IDLE_S)
        # Apart, because renewals and releases hang while there is no leader, and updates of checks do not.
        self.renewals, self.releases, self.checks = (Lane(RESERVED, RESERVED_IDLE_S) for _ in range(3))
        self.warned_at: float | None = None
        """When it was last logged that `watches` is full."""
        self._halved_at, self._halved_to = -math.inf, limits.watches

    def watches_max(self, now: float) -> int:
        """How many blocking queries may wait at the agent now."""
        return self._halved_to if now < self._halved_at + HALVED_S else self.watches.size

    def halve_watches(self, now: float) -> bool:
        """Allow half of the present blocking queries, because the agent is full. False if that changes nothing."""
        present = min(len(self.watches.turns), self.watches_max(now))
        if present <= WATCHES_MIN or now < self._halved_at + HALVING_S:
            return False
        self._halved_at, self._halved_to = now, max(present // 2, WATCHES_MIN)
        return True

    def of(self, method: str, target: str) -> Lane:
        """The lane of a request."""
        if method == "GET":
            return self.watches if is_blocking(target) else self.calls
        if target.startswith("/v1/session/renew/"):
            return self.renewals
        if target.startswith(_RELEASES) or (target.startswith("/v1/kv/") and parameter(target, "release")):
            return self.releases
        return self.checks if target.startswith(_CHECK_UPDATES) else self.calls


_SHARED: WeakValueDictionary[Hashable, Lanes] = WeakValueDictionary()


def shared_lanes(url: str, limits: Limits, owner: Hashable) -> Lanes:
    """The lanes of all clients with this agent and owner: an event loop, or the process for blocking clients.

    A blocking call must not wait for requests of the event loop that it blocks, so the two share nothing.
    """
    return _SHARED.setdefault((url, limits, owner), Lanes(limits))
