"""Separate connection limits ("lanes") for each kind of request, so that a burst of one kind cannot delay others."""

from __future__ import annotations

import math
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Protocol
from weakref import WeakValueDictionary

from pyconsul_agent.api.transport import is_blocking, query_parameter

RESERVED_CONNECTIONS = 4
"""The number of connections reserved for each of session renewals, releases and check updates."""
IDLE_S = 5.0
RESERVED_IDLE_S = 15.0
"""The idle timeout for reserved connections.

It exceeds the usual renewal interval, so renewals need no new connection when the agent is at its limit.
"""
IDLE_MAX = 4
"""How many idle connections a blocking client keeps for ordinary calls. It has no timer to close them later."""
WATCHES_MIN = 8
"""How many blocking queries a process may keep open even if the agent is at its connection limit."""
HALVING_INTERVAL_S = 70.0
"""The minimum interval between halvings of the watch limit, long enough for the excess blocking queries to finish."""
REDUCED_LIMIT_TTL_S = 3600.0
"""How long a reduced watch limit remains in effect."""
_RELEASE_PATHS = ("/v1/session/destroy/", "/v1/agent/service/deregister/")
_CHECK_UPDATE_PATHS = tuple(f"/v1/agent/check/{verb}/" for verb in ("update", "pass", "warn", "fail"))


@dataclass(frozen=True, slots=True)
class Limits:
    """Limits on a process's concurrent requests to one agent. An agent accepts 200 connections from another host.

    Excess `calls` are queued. Excess `watches` (blocking queries) poll once a second instead of blocking.
    """

    calls: int = 16
    watches: int = 32

    def __post_init__(self) -> None:
        for name, number in (("calls", self.calls), ("watches", self.watches)):
            if not isinstance(number, int) or number < 1:
                raise ValueError(f"the {name} limit must be a whole number above 0: {number!r}")


class QueueTicket(Protocol):
    """A request's place in a lane's queue."""

    def set(self) -> None:
        """Wake up the request if it is waiting."""


class Lane:
    """A FIFO queue of requests, of which the first `size` may use a connection.

    A request appends itself to `turns`, and then removes itself and calls `wake` in a `finally` block. These are atomic
    list operations, so threads and signal handlers need no lock, and an exception can never leak a slot.
    """

    def __init__(self, size: int, idle_s: float, idle_max: int = 1) -> None:
        self.size = size
        self.idle_s = idle_s
        self.idle_max = idle_max
        self.turns: list[QueueTicket] = []

    def admits(self, turn: QueueTicket) -> bool:
        """Return whether the request is far enough ahead in the queue to use a connection."""
        return turn in self.turns[: self.size]

    def wake(self) -> None:
        """Wake up the requests that may now use a connection."""
        for ticket in self.turns[: self.size]:
            ticket.set()


class Lanes:
    """The request queues for one agent."""

    def __init__(self, limits: Limits) -> None:
        self.calls = Lane(limits.calls, IDLE_S, IDLE_MAX)
        self.watches = Lane(limits.watches, IDLE_S)
        # These are separate because renewals and releases hang while there is no leader, but check updates do not.
        self.renewals, self.releases, self.checks = (Lane(RESERVED_CONNECTIONS, RESERVED_IDLE_S) for _ in range(3))
        self.warned_at: float | None = None
        """The time of the last warning that the `watches` lane is full."""
        self._halved_at = -math.inf
        self._halved_limit = limits.watches

    def watches_max(self, now: float) -> int:
        """Return the current limit on concurrent blocking queries."""
        return self._halved_limit if now < self._halved_at + REDUCED_LIMIT_TTL_S else self.watches.size

    def halve_watches(self, now: float) -> bool:
        """Limit blocking queries to half their current number, because the agent is out of connections.

        Returns False if the limit was not changed.
        """
        watch_count = min(len(self.watches.turns), self.watches_max(now))
        if watch_count <= WATCHES_MIN or now < self._halved_at + HALVING_INTERVAL_S:
            return False
        self._halved_at, self._halved_limit = now, max(watch_count // 2, WATCHES_MIN)
        return True

    def of(self, method: str, target: str) -> Lane:
        """Return the lane that a request belongs to."""
        if method == "GET":
            return self.watches if is_blocking(target) else self.calls
        if target.startswith("/v1/session/renew/"):
            return self.renewals
        if target.startswith(_RELEASE_PATHS) or (target.startswith("/v1/kv/") and query_parameter(target, "release")):
            return self.releases
        return self.checks if target.startswith(_CHECK_UPDATE_PATHS) else self.calls


_SHARED_LANES: WeakValueDictionary[Hashable, Lanes] = WeakValueDictionary()


def shared_lanes(url: str, limits: Limits, owner: Hashable) -> Lanes:
    """Return the lanes shared by all clients with the same agent and owner.

    The owner is an event loop or, for blocking clients, the process. The two never share lanes, because a blocking call
    must not wait for requests on the event loop that it is blocking.
    """
    return _SHARED_LANES.setdefault((url, limits, owner), Lanes(limits))
