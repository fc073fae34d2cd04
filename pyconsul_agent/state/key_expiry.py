"""Tracks which keys expire, and when (docs/internals/raft.md#keys-that-expire).

No wall clock is involved. Each server starts a key's timer on its own monotonic clock when it applies the write, or
loads it from a snapshot. That is never before the write, so no timer ends early.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.base import Duration, seconds

HEAP_SLACK = 64
"""The number by which outdated heap entries must exceed current ones before the heap is rebuilt."""


class Expiry(Record):
    """The replicated part of a key's timer."""

    after: Duration
    """The lifetime that the write requested."""
    left: Duration
    """The remaining lifetime: `after` minus the elapsed time that leaders have recorded."""
    index: int
    """The index of the write. It is above the key's `modify_index` if the write changed nothing else."""


class KeyExpiries:
    """The timers of all expiring keys. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.rows: dict[bytes, Expiry] = {}
        self._deadlines: dict[bytes, float] = {}
        self._deadline_heap: list[tuple[float, bytes]] = []

    def update(self, changes: Mapping[bytes, Expiry | None], now: float) -> None:
        """Start the timers of these keys. None removes a key's timer."""
        for key, expiry in changes.items():
            if expiry is None:
                self.discard(key)
                continue
            self.rows[key] = expiry
            self._deadlines[key] = deadline = now + seconds(expiry.left)
            heapq.heappush(self._deadline_heap, (deadline, key))
        if len(self._deadline_heap) > 2 * len(self.rows) + HEAP_SLACK:
            self._rebuild_heap()

    def discard(self, key: bytes) -> None:
        """Remove the timer of a key, if it has one."""
        if self.rows.pop(key, None) is not None:
            del self._deadlines[key]

    def restart(self, now: float) -> None:
        """Start all timers with the time that they have left, after `rows` was loaded from a snapshot."""
        self._deadlines = {key: now + seconds(expiry.left) for key, expiry in self.rows.items()}
        self._rebuild_heap()

    def age(self, through_index: int, elapsed: Duration, now: float) -> None:
        """Subtract `elapsed` from the keys that were written at index `through_index` or earlier."""
        for key, expiry in self.rows.items():
            if expiry.index <= through_index:
                time_left = Duration(max(expiry.left - elapsed, 0))
                self.rows[key] = Expiry(expiry.after, time_left, expiry.index)
                self._deadlines[key] = min(self._deadlines[key], now + seconds(time_left))
        self._rebuild_heap()

    def remaining_s(self, key: bytes, now: float) -> float:
        """Return the time until an expiring key is due."""
        return max(self._deadlines[key] - now, 0.0)

    def next_deadline(self) -> float | None:
        """Return a time before which no key expires, or None if there are no timers."""
        return self._deadline_heap[0][0] if self._deadline_heap else None

    def due(self, now: float, limit: int) -> list[bytes]:
        """Return up to `limit` expired keys, oldest first. Their timers remain until the keys are deleted."""
        due_keys: dict[bytes, float] = {}
        while self._deadline_heap and self._deadline_heap[0][0] <= now and len(due_keys) < limit:
            deadline, key = heapq.heappop(self._deadline_heap)
            if self._deadlines.get(key) == deadline:
                due_keys[key] = deadline
        for key, deadline in due_keys.items():
            heapq.heappush(self._deadline_heap, (deadline, key))
        return list(due_keys)

    def _rebuild_heap(self) -> None:
        self._deadline_heap = [(deadline, key) for key, deadline in self._deadlines.items()]
        heapq.heapify(self._deadline_heap)
