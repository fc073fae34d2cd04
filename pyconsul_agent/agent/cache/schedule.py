"""Decides how a cache entry is read next: on which index, for how long, and after what pause. It does no I/O.

A query blocks only on an index that a server has just reported. After a subscription, an error or an early reply, the
state may have been restored. A Consul server would then block although the rows have changed.

Any failed call can move the agent to another server between two queries. That server may have other rows at the same
index, because its `default_policy` differs. So the first query at each server for an index is short. During a long
query, the other servers may restart with a new `default_policy`, so they must confirm it again.
"""

from __future__ import annotations

import math
from collections.abc import Hashable

REREAD_INTERVAL_S = 2.0
"""The minimum time between an entry's reads after blocking queries that returned early and without a change."""


class RefreshSchedule:
    """What the refresh of one entry remembers between its queries."""

    __slots__ = ("_confirming_servers", "_reread_at", "index", "should_subscribe")

    def __init__(self) -> None:
        self.index = 0
        """The index on which the next query blocks, or 0 if it must not block."""
        self.should_subscribe = True
        """Whether to try a subscription before the next query."""
        self._reread_at = -math.inf
        self._confirming_servers: set[Hashable] = set()

    def on_subscription_ended(self) -> None:
        """Make the next query a read that does not block."""
        self.index = 0

    def wait_s(self, server: Hashable, wait_s_max: float) -> float:
        """Return how long the next query may block at `server`."""
        return min(wait_s_max, REREAD_INTERVAL_S) if self._needs_confirmation(server) else wait_s_max

    def on_query_ended(
        self, server: Hashable, reply_index: int, now: float, *, has_time_left: bool, had_error: bool, has_error: bool
    ) -> float:
        """Note the outcome of a query, and return the minimum pause before the next one.

        `reply_index` is 0 if the query failed. `had_error` and `has_error` describe the entry before and after it.
        """
        if reply_index != self.index or not self._needs_confirmation(server):
            self._confirming_servers.clear()
        self._confirming_servers.add(server)
        self.should_subscribe = not has_error and (had_error or self.index > 0)
        has_ended_early = 0 < self.index >= reply_index and has_time_left
        self.index = reply_index
        if has_error or not has_ended_early:
            return 0.0
        self.index = 0
        self._reread_at = max(now, self._reread_at + REREAD_INTERVAL_S)
        return self._reread_at - now

    def _needs_confirmation(self, server: Hashable) -> bool:
        return self.index > 0 and server not in self._confirming_servers
