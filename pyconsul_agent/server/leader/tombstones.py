"""Schedules the garbage collection of KV tombstones on the leader."""

from __future__ import annotations

import math
from collections.abc import Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Measure, Proposer, discard_measurement
from pyconsul_agent.server.state_changes import wait_for_change
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.system import TombstoneRequest

TOMBSTONE_TTL_S = 15 * 60.0
GRANULARITY_S = 30.0
REAPED_PER_COMMAND = 4096
"""The approximate number of tombstones reaped per command.

Reaping 100,000 would stall every server for half a second.
"""
TOMBSTONES = "tombstones"


class TombstoneTimer:
    """Groups tombstone indexes by when they may be reaped, in at most TTL / granularity + 1 bins.

    Has no side effects.
    """

    def __init__(self, ttl_s: float = TOMBSTONE_TTL_S, granularity_s: float = GRANULARITY_S) -> None:
        self._ttl_s = ttl_s
        self._granularity_s = granularity_s
        self._expiry_bins: dict[int, int] = {}
        self._last_hinted_index = 0

    def hint(self, index: int, now: float) -> None:
        """Record that a tombstone was created at `index`. Repeating an index has no effect."""
        if index <= self._last_hinted_index:
            return
        self._last_hinted_index = index
        slot = math.ceil((now + self._ttl_s) / self._granularity_s)
        self._expiry_bins[slot] = max(index, self._expiry_bins.get(slot, 0))

    def expired(self, now: float) -> int | None:
        """Remove the bins that are due, and return the highest index that may be reaped now, or None."""
        due_slots = [slot for slot in self._expiry_bins if slot * self._granularity_s <= now]
        return max((self._expiry_bins.pop(slot) for slot in due_slots), default=None)

    def next_deadline(self) -> float | None:
        """Return when `expired` should be called next, or None if nothing is pending."""
        return min(self._expiry_bins) * self._granularity_s if self._expiry_bins else None


class TombstoneReaper:
    """Tracks new tombstones, and reaps them through the raft log while this server is the leader."""

    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        now: Callable[[], float],
        log: Log,
        record_duration: Measure = discard_measurement,
    ) -> None:
        self._record_duration = record_duration
        self._store = store
        self._proposer = proposer
        self._now = now
        self._log = log

    async def run(self) -> None:
        """Treat all existing tombstones as new, then reap them as they expire, until cancelled (loss of leadership)."""
        timer = TombstoneTimer()
        while True:
            timer.hint(self._store.index(TOMBSTONES), self._now())
            await wait_for_change(self._store, TOMBSTONES, deadline=timer.next_deadline())
            index = timer.expired(self._now())
            if index is not None:
                await self._reap(index)

    async def _reap(self, index: int) -> None:
        started_at = self._now()
        due_indexes = sorted(
            tombstone.index for tombstone in self._store.tables.tombstones.rows.values() if tombstone.index < index
        )
        try:
            for part in dict.fromkeys([*due_indexes[REAPED_PER_COMMAND::REAPED_PER_COMMAND], index]):
                await propose(self._proposer, CommandType.TOMBSTONE, TombstoneRequest(op="reap", reap_index=part))
        except RPCError as error:
            self._log.error("failed to reap tombstones up to index", index=index, error=str(error))
        self._record_duration("leader.reapTombstones", self._now() - started_at)
