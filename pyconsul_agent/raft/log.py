"""The Raft core's view of the log: a bounded in-memory tail, backed by durable entries from a LogReader.

All positions are inclusive. Entries `first`..`last` exist, `stable` is the highest durable entry, and `offset` is the
first entry in memory. A snapshot covers everything up to `snapshot_index`. See Ongaro's thesis, 3.5 and 5.1.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate

from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.types import InitialState, LogReader
from pyconsul_agent.structs.raft import LogEntry


def entry_size(entry: LogEntry) -> int:
    """Return the number of bytes that an entry counts toward size limits."""
    return len(entry.data or b"") + len(entry.extensions or b"") + 64


class Log:
    """The Raft log. Any operation that would leave a gap raises AssertionError.

    Invariants: `first - 1 <= snapshot_index <= stable <= last` and `first <= offset <= stable + 1`. Without entries,
    `first == last + 1`, and `last` and `last_term` are the snapshot's. Terms never decrease along the log.
    """

    def __init__(self, config: RaftConfig, initial_state: InitialState, reader: LogReader) -> None:
        self._config = config
        self.reader = reader
        snapshot = initial_state.snapshot
        self.snapshot_index = snapshot.index if snapshot else 0
        self.snapshot_term = snapshot.term if snapshot else 0
        self.compact_to: int | None = None
        """The index up to which the next Ready must delete stored entries."""
        self.truncate_from: int | None = None
        """The index from which the next Ready must delete stored entries."""
        self._entries: list[LogEntry] = []
        """The in-memory entries `offset`..`last`, which include every entry that is not durable yet."""
        self._entry_sizes: list[int] = []
        """The size of each entry in `_entries`. `_bytes` is their sum."""
        self._bytes = 0
        if initial_state.last_index and initial_state.last_index >= self.snapshot_index:
            if initial_state.first_index > self.snapshot_index + 1:
                raise ValueError(f"log starts at {initial_state.first_index}, snapshot ends at {self.snapshot_index}")
            self.first = initial_state.first_index
            self.last = initial_state.last_index
            self.last_term = initial_state.last_term
        else:
            if initial_state.last_index:
                self.compact_to = initial_state.last_index
            self.first = self.snapshot_index + 1
            self.last = self.snapshot_index
            self.last_term = self.snapshot_term
        self.stable = self.last
        """The index of the last durable entry.

        It increases in `mark_stable` and `reset`, and decreases only on truncation.
        """
        self.offset = self.last + 1
        self._storing_index = self.stable
        """The value of `stable` once the current Ready is stored: `stable <= _storing_index <= last`."""

    # -- reading ------------------------------------------------------------------------------------------------
    def term(self, index: int) -> int | None:
        """Return the term at `index` (0 for index 0), or None if it is neither an entry nor the snapshot's index."""
        if index >= self.offset:
            return self._entries[index - self.offset].term if index <= self.last else None
        if index == self.last:
            return self.last_term
        if index == self.snapshot_index:
            return self.snapshot_term
        if index < self.first:
            return None
        return self.reader.term(index)

    def entries(self, low: int, high: int, bytes_max: int) -> list[LogEntry]:
        """Return entries `low`..`high`, which must exist, limited to `bytes_max` bytes but at least one entry."""
        assert self.first <= low <= high <= self.last, (self.first, low, high, self.last)
        if low < self.offset:
            return self.reader.entries(low, min(high, self.offset - 1), bytes_max)
        sizes = self._entry_sizes[low - self.offset : high + 1 - self.offset]
        chunk = self._entries[low - self.offset : high + 1 - self.offset]
        if sum(sizes) <= bytes_max:
            return chunk
        total = 0
        for count, size in enumerate(sizes):
            total += size
            if total > bytes_max and count:
                return chunk[:count]
        return chunk

    def bytes_of(self, entries: Sequence[LogEntry]) -> int:
        """Return the total `entry_size` for a run of entries that `entries` returned."""
        if not entries or entries[0].index < self.offset:
            return sum(map(entry_size, entries))
        return sum(self._entry_sizes[entries[0].index - self.offset : entries[-1].index + 1 - self.offset])

    def unstable(self) -> tuple[LogEntry, ...]:
        """Return the entries that are not durable yet."""
        return tuple(self._entries[self.stable + 1 - self.offset :]) if self.last > self.stable else ()

    # -- writing ------------------------------------------------------------------------------------------------
    def append(self, entry: LogEntry) -> None:
        """Add one entry right after the last one."""
        assert entry.index == self.last + 1, (entry.index, self.last)
        assert entry.term >= self.last_term, (entry.term, self.last_term)
        size = entry_size(entry)
        self._entries.append(entry)
        self._entry_sizes.append(size)
        self._bytes += size
        self.last, self.last_term = entry.index, entry.term

    def truncate(self, index: int) -> None:
        """Drop `index` and everything after it."""
        assert self.first <= index <= self.last, (self.first, index, self.last)
        assert index > self.snapshot_index, (index, self.snapshot_index)
        previous = self.term(index - 1)
        assert previous is not None
        if index <= max(self.stable, self._storing_index):
            self.truncate_from = index if self.truncate_from is None else min(index, self.truncate_from)
        if index >= self.offset:
            self._bytes -= sum(self._entry_sizes[index - self.offset :])
            del self._entries[index - self.offset :]
            del self._entry_sizes[index - self.offset :]
        else:
            self._entries.clear()
            self._entry_sizes.clear()
            self._bytes = 0
            self.offset = index
        self.last = index - 1
        self.last_term = previous
        self.stable = min(self.stable, self.last)
        self._storing_index = min(self._storing_index, self.last)

    def mark_storing(self) -> None:
        """Record that all current entries were passed to the driver for storing."""
        self._storing_index = self.last

    def mark_stable(self, index: int) -> None:
        """Mark entries up to `index` as durable, except those truncated since the write began."""
        self.stable = max(self.stable, min(index, self._storing_index))

    def compact(self, index: int) -> None:
        """Forget stable entries up to `index`, which a snapshot covers."""
        assert index <= min(self.stable, self.snapshot_index), (index, self.stable, self.snapshot_index)
        if index < self.first:
            return
        if index >= self.offset:
            self._evict_before(index + 1)
        self.first = index + 1
        self.compact_to = index

    def reset(self, index: int, term: int) -> None:
        """Empty the log, so that it continues after a snapshot that ends at (index, term)."""
        self._entries.clear()
        self._entry_sizes.clear()
        self._bytes = 0
        self.snapshot_index, self.snapshot_term = index, term
        self.first = self.offset = index + 1
        self.last = self.stable = self._storing_index = index
        self.last_term = term
        self.truncate_from = self.compact_to = None

    def trim(self, index: int) -> None:
        """Evict durable entries up to `index`, the last applied one, from memory if the limits are exceeded."""
        config = self._config
        if len(self._entries) <= config.memory_entries_max and self._bytes <= config.memory_bytes_max:
            return
        # Trim to three quarters of the limits, so that the list is not shifted for each entry.
        evict_for_count = len(self._entries) - config.memory_entries_max * 3 // 4
        evict_for_bytes = bisect_left(
            [0, *accumulate(self._entry_sizes)], self._bytes - config.memory_bytes_max * 3 // 4
        )
        self._evict_before(
            max(self.offset, min(self.offset + max(evict_for_count, evict_for_bytes), self.stable + 1, index + 1))
        )

    def _evict_before(self, low: int) -> None:
        self._bytes -= sum(self._entry_sizes[: low - self.offset])
        del self._entries[: low - self.offset]
        del self._entry_sizes[: low - self.offset]
        self.offset = low
