"""One server's journal of changes. Recent rows are in memory (the *tail*), older ones in segment files.

A commit only appends to the tail. A background task writes the tail to disk, and nothing waits for that task. Rows lost
in a crash are recreated when raft replays its log. A write is therefore synced only when a snapshot is about to replace
the log, and at the end of a segment.

If rows are lost for good, all earlier rows are dropped too, so the journal never has a silent hole. A snapshot that
replaces the state leaves an explicit *gap*: earlier rows stay readable, but no reader may follow the changes across it.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import pairwise, takewhile
from operator import attrgetter, itemgetter

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.server.agreed_time import AgreedTime
from pyconsul_agent.server.config import HistoryConfig
from pyconsul_agent.server.history import setting
from pyconsul_agent.server.history.blocks import BLOCK_BYTES
from pyconsul_agent.server.history.folder import FoundBlocks, JournalFiles, Segment, SegmentLost
from pyconsul_agent.server.history.lookup import BlockFilter
from pyconsul_agent.server.history.metadata import KeptValues, Terms
from pyconsul_agent.server.history.row_types import (
    INDEX,
    TIME_NS,
    Row,
)
from pyconsul_agent.server.history.rows import (
    ROW_OVERHEAD_BYTES,
    row_size,
    value_bytes_of,
    without_values,
)
from pyconsul_agent.server.history.segments import MIB, Segments
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND
from pyconsul_agent.telemetry.log_limits import OnceLog

WRITE_AFTER_S = 1.0
WRITE_AFTER_BYTES = BLOCK_BYTES
UNWRITTEN_BYTES_MAX = 64 * MIB
"""The size limit for unwritten rows.

Beyond it, the disk is assumed to be broken or too slow, and the journal resets.
"""
TAIL_BYTES = 2 * MIB
"""How many bytes of already written rows stay in memory, for readers that are nearly up to date."""
TAIL_SCAN_ROWS = 1024
"""How many rows of the tail are scanned. Older rows are found through the segments' indexes."""
SEGMENTS_PER_READ = 64
PENDING_ERASURES_MAX = 4096
"""The limit on keys whose values wait to be erased. Beyond it, the disk has failed, and the journal starts over."""
FORGOTTEN_PREFIXES_MAX = 64
"""The limit on prefixes whose values wait to be erased. Beyond it, the values of all keys are erased."""
UNWRITTEN_GAPS_MAX = 16
SEGMENT_BYTES = MIB
SEGMENTS_PER_LIMIT = 16
"""A segment takes at most 1/PARTS of each size limit and of `max_age`."""
IDLE_S = 60.0

REASON_TOO_OLD = "the changes are older than history.max_age"
REASON_FULL = "the journal exceeded history.max_bytes"
REASON_REPLACED = "the server's state was replaced by a snapshot, in a restore or to catch up"
REASON_BEHIND_SNAPSHOT = "the server's journal ended before the snapshot that the server started from"
REASON_AHEAD_OF_LOG = "the server's journal was ahead of its raft log"
REASON_DAMAGED = "the server's journal was damaged, or one of its files was removed"
REASON_WRITE_FAILED = "the server could not write its journal"
REASON_DEFECT = "the server could not record a commit"
REASON_BEFORE_START = "the changes were removed from the journal before the server's last start"
GAP_WARNING = (
    "erased this server's earlier values of keys, because a snapshot replaced its state; other servers may have them"
)

_ROW_INDEX = itemgetter(INDEX)


class Journal:
    """Stores the rows that a `JournalRecorder` adds, and reads them back.

    The journal has rows after index `since`, and every change after `complete_after`, up to `head`.

    `applied` returns the index of the last applied entry. Rows expire only by the servers' `agreed_time`.
    """

    def __init__(
        self,
        config: HistoryConfig,
        folder: JournalFiles,
        log: Log,
        *,
        applied: Callable[[], int],
        wall_ns: Callable[[], int],
        agreed_time: AgreedTime | None = None,
    ) -> None:
        self.values = KeptValues(config.kv_prefixes)
        self.setting: setting.Setting | None = None
        """The cluster's setting of kept prefixes, as last seen. It survives the restore of a state that has none."""
        self._unsaved_settings: list[tuple[int, setting.Setting]] = []
        self.terms = Terms()
        self.write_error: str | None = None
        """Why the journal cannot be written, or None if it can."""
        self.since = 0
        self.truncation_reason = REASON_BEFORE_START
        """The reason why the changes up to index `since` are no longer available."""
        self._config = config
        self._folder = folder
        self.applied = applied
        self._wall_ns = wall_ns
        self._agreed_time = agreed_time
        self._estimated_time_ns = wall_ns if agreed_time is None else agreed_time.estimate_ns
        self._last_run_ns = wall_ns()
        """A timestamp from this server's previous run."""
        self._log = log
        self._gap_log = OnceLog(lambda: wall_ns() / NANOSECONDS_PER_SECOND, log.warn, GAP_WARNING)
        self._tasks = TaskOwner(log)
        self._since_ns = wall_ns()
        self.recorded_index = 0
        """Entries up to this index are already in the journal, and are skipped when raft replays them."""
        self._tail: list[Row] = []
        self._tail_base_index = 0
        self._written_index = 0
        """The index up to which the segments are complete."""
        self._writing_index = 0
        """What `_written_index` will be when the write in progress completes."""
        self._unwritten_gaps: list[int] = []
        self._saved_gaps: set[int] = set()
        self._gap_index, self._gap_ns = 0, 0
        """Index and time of the newest gap."""
        self._unwritten_bytes = 0
        self._tail_sizes: list[tuple[int, int]] = []
        """Index and bytes of each write whose rows are still in the tail."""
        self.segments = Segments(config, folder)
        self._reset_count = 0
        self._write_due = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._sync = self._unreadable = self._is_scrubbed = self._running = False

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    async def load(self) -> None:
        """Load the journal from disk. Call this before raft starts."""
        try:
            self.segments.live, terms, floors = await self._folder.load()
            self.terms = Terms(terms)
            if saved_setting := await self._folder.load_setting():
                change_index, text = saved_setting
                self.setting = setting.decode(text)
                self.values.change(self.setting.effective(self._config).prefixes, change_index)
            self.values.restore_floors(floors)
        except OSError as error:
            self._log.warn("the journal cannot be read, starting a new one", error=str(error))
            self.truncation_reason = REASON_DAMAGED
            self._unreadable = True
        if self.segments.live:
            first_segment, last_segment = self.segments.live[0], self.segments.live[-1]
            self.since = first_segment.after
            self._since_ns = first_segment.began_ns
            self.recorded_index = self._written_index = self._tail_base_index = last_segment.through
            self._last_run_ns = last_segment.began_ns
            for segment, next_segment in pairwise(self.segments.live):
                if segment.ends_at_gap:
                    self._gap_index = next_segment.after
                    self._gap_ns = next_segment.began_ns
            if last_segment.through == last_segment.after:
                self.segments.dropped.append(self.segments.live.pop())

    def start(self, last_index: int) -> None:
        """Start the writer task. Raft has loaded a log that ends at `last_index`, and has applied nothing yet."""
        if self.recorded_index > last_index:
            self.reset_after(0, REASON_AHEAD_OF_LOG)
            self.terms.mark_unknown_from(0)
            self.values.restore_floors({})
        if self.values.changed_at > last_index:  # the setting is from another log
            self.setting = None
            self._unsaved_settings.append((0, setting.Setting()))
            self.values.change(self._config.kv_prefixes, 0)
        self._running = True
        self._write_due.set()
        self._tasks.keep_running(self._write_loop, "journal")

    async def stop(self) -> None:
        """Write the remaining rows and stop. Raft must have stopped already."""
        self._running = False
        self.write_now(sync=True)
        await self._tasks.finish()

    # --- calls from the recorder --------------------------------------------------------------------------------------

    def add(self, rows: Sequence[Row], size: int, index: int) -> None:
        """Append the rows of the entry at `index`, which take `size` bytes, and schedule a write."""
        self._tail += rows
        old_unwritten_bytes = self._unwritten_bytes
        self._unwritten_bytes += size
        if old_unwritten_bytes > UNWRITTEN_BYTES_MAX:
            self.reset_after(index, REASON_WRITE_FAILED)
        elif old_unwritten_bytes + size > WRITE_AFTER_BYTES and not self.write_error:
            self._write_due.set()
        elif not old_unwritten_bytes:
            self._schedule_write(WRITE_AFTER_S)

    def change_setting(self, index: int, text: str) -> None:
        """Apply the cluster's kept-prefix setting to changes after `index`, and erase values outside those prefixes."""
        self.setting = setting.decode(text)
        self._unsaved_settings.append((index, self.setting))
        self.values.change(self.setting.effective(self._config).prefixes, index)
        self._tail = without_values(self._tail, self.values.allows)
        self.write_now()

    def forget(self, key: bytes, index: int) -> None:
        """Erase the values of `key` up to `index`: from memory now, and from the files with the next write."""
        self.values.forgotten[key] = index
        self._tail = without_values(self._tail, self.values.allows)
        if len(self.values.forgotten) > PENDING_ERASURES_MAX:
            self.reset_after(max(index, self.recorded_index), REASON_WRITE_FAILED)
            # This entry stands for all the others, so `has_erased` stays false until the files are removed.
            self.values.forgotten = {key: index}
        self.write_now()

    def forget_prefix(self, prefix: bytes, index: int) -> None:
        """Erase the values of all keys under `prefix` up to `index`, as `forget` does for one key."""
        self.values.forgotten_prefixes[prefix] = index
        if len(self.values.forgotten_prefixes) > FORGOTTEN_PREFIXES_MAX:
            self.values.forgotten_prefixes, self.values.forgotten_through = {}, index
        self._tail = without_values(self._tail, self.values.allows)
        self.write_now()

    def record_gap(self, index: int, missed_entries: bool) -> None:
        """Record a gap at `index` and keep the earlier rows.

        Start over instead if the log went back, which happens when a restore was never committed.
        """
        # Include `_writing_index`. A write in progress may be about to mark the segment complete up to an index that
        # `_written_index` does not show yet, and a gap cannot be placed inside that range.
        highest_index = max(self.recorded_index, self._writing_index, self._tail[-1][INDEX] if self._tail else 0)
        if index <= highest_index or not self.has_rows() or len(self._unwritten_gaps) >= UNWRITTEN_GAPS_MAX:
            self.reset_after(index, REASON_REPLACED)
            return
        self.recorded_index, self._gap_index, self._gap_ns = index, index, self._estimated_time_ns()
        self._unwritten_gaps.append(index)
        # Another server may have committed `kv forget` while this one was behind. The snapshot skips that entry, and
        # does not say which key it named, so all earlier values must be erased.
        if missed_entries:
            self.values.forgotten_through = index
            value_bytes = value_bytes_of(self._tail)
            self._tail = without_values(self._tail, self.values.allows)
            if value_bytes_of(self._tail) < value_bytes:
                self._gap_log.emit((str(index),), index=index)
        self.write_now(sync=True)

    # --- reading ------------------------------------------------------------------------------------------------------

    @property
    def head(self) -> int:
        """The index up to which the journal is complete."""
        return max(self.applied(), self.recorded_index)

    @property
    def has_gap(self) -> bool:
        """Whether the journal has rows from before a snapshot replaced the state."""
        return self._gap_index > self.since

    @property
    def complete_after(self) -> int:
        """The index after which the journal has every change."""
        return max(self.since, self._gap_index)

    @property
    def complete_since_ns(self) -> int:
        """The time since which the journal has every change."""
        return self._gap_ns if self.has_gap else self.since_ns

    @property
    def incomplete_reason(self) -> str:
        """The reason why the journal is incomplete up to index `complete_after`."""
        return REASON_REPLACED if self.has_gap else self.truncation_reason

    @property
    def peers_may_have_more(self) -> bool:
        """Whether changes are missing for a reason other than the limits, so that another server may have them."""
        return (
            self.complete_after > 0
            and self.incomplete_reason != REASON_FULL
            and self.complete_since_ns > self.oldest_ns
        )

    @property
    def since_ns(self) -> int:
        """The time from which the journal has rows, in nanoseconds since 1970."""
        if self.segments.live:
            return self.segments.live[0].began_ns
        return min(self._since_ns, self._tail[0][TIME_NS]) if self._tail else self._since_ns

    @property
    def oldest_ns(self) -> int:
        """The `max_age` cutoff, in nanoseconds since 1970."""
        return self._wall_ns() - int(self._config.max_age_s * NANOSECONDS_PER_SECOND)

    @property
    def _expiry_cutoff_ns(self) -> int:
        """The time before which changes may be deleted.

        It uses the agreed time, so a fast clock deletes nothing early.
        """
        if self._agreed_time is None:
            return self.oldest_ns
        return self._agreed_time.now_ns_after(self._last_run_ns) - int(self._config.max_age_s * NANOSECONDS_PER_SECOND)

    @property
    def coverage_s(self) -> float:
        """How many seconds back the journal is complete."""
        return max(self._wall_ns() - self.complete_since_ns, 0) / NANOSECONDS_PER_SECOND

    @property
    def sizes(self) -> tuple[int, int]:
        """The bytes that count against the limit for rows, and against the limit for values."""
        return self.segments.sizes

    @property
    def tail_after_index(self) -> int:
        """The index after which changes are read from memory instead of from disk."""
        scan_floor = 0
        if len(self._tail) > TAIL_SCAN_ROWS:
            scan_floor = min(self._tail[-TAIL_SCAN_ROWS][INDEX], self._written_index)
        return max(self._tail_base_index, self.since, scan_floor)

    def has_erased(self, index: int) -> bool:
        """Return whether all erasures requested by entries up to `index` have been applied to the files."""
        is_waiting = bool(self.segments.dropped) or any(
            forget_index <= index for forget_index in self.values.forgotten.values()
        )
        is_waiting |= self.values.forgotten_through > 0 or bool(self._unsaved_settings)
        is_waiting |= any(forget_index <= index for forget_index in self.values.forgotten_prefixes.values())
        return not index or (self.applied() >= index and not is_waiting)

    def tail(self, after_index: int, through_index: int) -> list[Row]:
        """Return the in-memory rows in (`after_index`, `through_index`]. Needs `after_index >= tail_after_index`."""
        rows = self._tail
        return rows[bisect_right(rows, after_index, key=_ROW_INDEX) : bisect_right(rows, through_index, key=_ROW_INDEX)]

    async def read(
        self, block_filter: BlockFilter, after_index: int, through_index: int, *, newest: bool
    ) -> list[FoundBlocks]:
        """Return the wanted blocks of the first (or last) segments between two indexes. Raises OSError.

        Both indexes must lie between `since` and `tail_after_index`.
        """
        first_position, last_position = (
            bisect_right(self.segments.live, index, key=attrgetter("through"))
            for index in (after_index, through_index - 1)
        )
        segments = self.segments.live[first_position : last_position + 1][:: -1 if newest else 1][:SEGMENTS_PER_READ]
        results = await self._folder.find(segments, block_filter, after_index, through_index)
        for segment in results:
            if segment.blocks is None:
                self.drop_damaged(segment.segment)
        # While the worker was reading, the journal may have dropped segments or started over. Blocks from such a
        # segment may belong to another history, so the result ends before the first segment that is gone.
        return [*takewhile(lambda result: result.segment in self.segments.live, results)]

    def drop_damaged(self, segment: Segment) -> None:
        """Drop an unreadable segment and all segments before it."""
        if segment in self.segments.live:
            self._log.warn("a journal segment is damaged; dropping it and all earlier segments", file=segment.name)
            self._drop_oldest_segments(self.segments.live.index(segment) + 1, REASON_DAMAGED)
            self.write_now()

    # --- forgetting ---------------------------------------------------------------------------------------------------

    def has_rows(self) -> bool:
        """Return whether any rows exist, in memory or in files."""
        return bool(self._tail) or any(segment.has_rows for segment in self.segments.live + self.segments.dropped)

    def reset_after(self, index: int, reason: str) -> None:
        """Drop all rows and start over after `index`."""
        if reason != REASON_TOO_OLD and (self.recorded_index or self.has_rows()):
            log = self._log.info if reason == REASON_REPLACED else self._log.warn  # a restore is not an error
            log("starting a new journal", index=index, reason=reason)
        self.segments.dropped += self.segments.live
        self.segments.live = []
        self.segments.open = None
        self._tail = []
        self._tail_sizes = []
        self.since = self.recorded_index = self._written_index = self._writing_index = self._tail_base_index = index
        self._gap_index = 0
        self._unwritten_gaps = []
        self.truncation_reason = reason
        self._since_ns = self._wall_ns()
        self._unwritten_bytes = 0
        self._reset_count += 1
        self.write_now(sync=True)

    def _drop_oldest_segments(self, count: int, reason: str) -> None:
        """Drop the oldest `count` segments."""
        oldest_segments, self.segments.live = self.segments.live[:count], self.segments.live[count:]
        self.segments.dropped += oldest_segments
        self.since = oldest_segments[-1].through
        self.truncation_reason = reason
        self._since_ns = self._wall_ns()
        if self.segments.open in oldest_segments:
            self.segments.open = None
        self._trim_tail()

    def _trim_tail(self) -> None:
        sizes = self._tail_sizes
        total = sum(size for _, size in sizes)
        while sizes and (total > TAIL_BYTES or sizes[0][0] <= self.since):
            self._tail_base_index, size = sizes.pop(0)
            total -= size
        del self._tail[: bisect_right(self._tail, self._tail_base_index, key=_ROW_INDEX)]

    def _enforce_limits(self) -> None:
        """Drop the oldest segments that exceed `max_bytes` or `max_age`."""
        if count := self.segments.count_over_limit():
            self._drop_oldest_segments(count, REASON_FULL)
        cutoff_ns = self._expiry_cutoff_ns
        # Check both ends of a segment. If the clock was set back while it was open, its end looks older than it is.
        while len(self.segments.live) > 1 and max(segment.began_ns for segment in self.segments.live[:2]) <= cutoff_ns:
            self._drop_oldest_segments(1, REASON_TOO_OLD)

    # --- writing ------------------------------------------------------------------------------------------------------

    def write_now(self, *, sync: bool = False) -> None:
        """Wake the writer task. With `sync`, its next write is also synced to disk."""
        self._sync |= sync
        self._write_due.set()

    def _schedule_write(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._write_due.set) if self._running else None

    async def _write_loop(self) -> None:
        """Run the writer task: write whenever a write is due, and once more after `stop`."""
        should_continue = True
        while should_continue:
            await self._write_due.wait()
            self._write_due.clear()
            # Read the flag before writing. If `stop` is called during this write, rows may have arrived after the write
            # took its share, and one more round must flush them.
            should_continue = self._running
            try:
                await self._write()
            except OSError as error:
                self._on_write_failed(error)
            except Exception as error:  # the next run repeats the write, as after a disk error
                self._on_write_failed(error)
                self._write_due.set()
                raise
            if self._unwritten_bytes or self.write_error:
                self._schedule_write(WRITE_AFTER_S)
            else:
                self._schedule_write(min(IDLE_S, self._config.max_age_s / SEGMENTS_PER_LIMIT))

    def _on_write_failed(self, error: Exception) -> None:
        if isinstance(error, SegmentLost):
            self.drop_damaged(error.segment)
            # The metadata files may have been removed too.
            self.terms.is_saved = self.values.is_saved = self._is_scrubbed = False
            if self.setting is not None and not self._unsaved_settings:
                self._unsaved_settings.append((self.values.changed_at, self.setting))
        elif not self.write_error:
            self._log.warn("the journal cannot be written; its newest changes stay in memory", error=str(error))
        self.write_error = str(error)
        self._sync = True
        segment, self.segments.open = self.segments.open, None  # the segment may end in a partial write
        if segment is not None and segment.through == segment.after:
            self.segments.live.remove(segment)
            self.segments.dropped.append(segment)

    async def _write(self) -> None:
        """Bring the files up to date: erase, append, index, and enforce the limits."""
        if self._unreadable:
            await self._folder.clear()
            self._unreadable = False
        await self.segments.remove_dropped()
        if not self._is_scrubbed:
            await self._save_metadata()
            await self._keep_only_prefixes(self.values.prefixes)
            self._is_scrubbed = True
        await self._save_metadata()
        if self._unwritten_bytes or self._sync or self._should_close_segment(self.segments.open):
            await self._append()
        if self.segments.open is None and not self.segments.dropped:
            await self._append()  # the new segment's start time records when the previous one ended
        await self._index_next_segment()
        await self.segments.enforce_value_limit(self._expiry_cutoff_ns)
        self._enforce_limits()
        await self.segments.remove_dropped()
        if self.write_error:
            self.write_error = None
            self._log.info("the journal is writable again")

    async def _keep_only_prefixes(self, prefixes: tuple[bytes, ...]) -> None:
        """Erase the values outside `prefixes` from the files, and warn if there were any."""
        if erased_bytes := await self._folder.keep_only_prefixes(list(self.segments.live), prefixes):
            self._log.warn(
                "erased the earlier values of keys that history.kv_prefixes or `kv keep` no longer covers",
                bytes=erased_bytes,
            )

    async def _save_metadata(self) -> None:
        """Save the settings, terms and floors, and erase forgotten values.

        This must finish before any later row is written. Suppose that the rows were written first and the server then
        crashed. After the restart, the segments would already cover the entries that caused these changes, and a
        snapshot may have replaced them in the log, so the changes would never be made.
        """
        terms = self.terms
        values = self.values
        # Raft keeps applying entries during every await below, and they may add more work. So each step works on a copy
        # and clears only what it has done, and the loop ends only when nothing is left, with no await between that
        # check and the return.
        while self._unsaved_settings or values.has_unerased or not (terms.is_saved and values.is_saved):
            while self._unsaved_settings:
                index, new_setting = self._unsaved_settings[0]
                await self._folder.save_setting(index, new_setting.encode())
                await self._keep_only_prefixes(new_setting.effective(self._config).prefixes)
                await self.segments.remove_dropped()
                del self._unsaved_settings[0]
            metadata = terms.all, values.floors
            if not (terms.is_saved and values.is_saved):
                await self._folder.save(*metadata)
                # Both objects are replaced, never mutated, so identity shows whether they changed during the save.
                terms.is_saved = terms.all is metadata[0]
                values.is_saved = values.floors is metadata[1]
            if (erased_through := await self.segments.erase_forgotten(values)) in self._unwritten_gaps:
                self._gap_log.emit((str(erased_through),), index=erased_through)

    async def _index_next_segment(self) -> None:
        """Write the index file of the newest closed segment that lacks one.

        Each call indexes only one segment, so that new rows can be written in between.
        """
        unindexed_segments = [
            segment for segment in self.segments.live if not segment.is_indexed and segment is not self.segments.open
        ]
        if unindexed_segments and not await self._folder.index(unindexed_segments[-1]):
            self.drop_damaged(unindexed_segments[-1])
        if len(unindexed_segments) > 1:
            self._write_due.set()

    def _should_close_segment(self, segment: Segment | None, more_bytes: int = 0) -> bool:
        """Return whether a segment is large or old enough to be closed."""
        if segment is None or not (segment.has_rows or more_bytes):
            return False
        # The clock may have been set back.
        span_s = abs(self._estimated_time_ns() - segment.began_ns) / NANOSECONDS_PER_SECOND
        is_full = (
            segment.size >= SEGMENT_BYTES or segment.value_bytes >= self._config.value_bytes_max // SEGMENTS_PER_LIMIT
        )
        is_full |= segment.size - segment.value_bytes >= self._config.max_bytes // SEGMENTS_PER_LIMIT
        return is_full or span_s >= self._config.max_age_s / SEGMENTS_PER_LIMIT

    async def _append(self) -> None:
        """Write the rows that no segment has yet, up to the next gap."""
        await self._save_metadata()
        # A gap must be on disk before the segment that ends at it. Another snapshot or a request to forget may arrive
        # during each await, so repeat until both are saved. There is no await from then until the rows are taken.
        while not self._saved_gaps.issuperset(self._unwritten_gaps):
            gaps = [*(segment.through for segment in self.segments.live if segment.ends_at_gap), *self._unwritten_gaps]
            await self._folder.save_gaps(gaps)
            self._saved_gaps = set(gaps)
            await self._save_metadata()
        gap_index = self._unwritten_gaps[0] if self._unwritten_gaps else 0
        end_index = gap_index or self.head
        reset_count = self._reset_count
        rows = self.tail(self._written_index, end_index)
        size = sum(map(row_size, rows)) if gap_index else self._unwritten_bytes
        if (segment := self.segments.open) is None:
            # Wait until dropped files are removed. One from another history may have the same name as the new segment,
            # or would appear to precede it after a crash.
            if self.segments.dropped:
                return
            # Do not use the entries' timestamps: a leader with a wrong clock would make earlier segments expire.
            started_ns = self._estimated_time_ns() if self.segments.live else self.since_ns
            segment = self.segments.open = Segment(self._written_index, max(started_ns, 0), self._written_index)
            self.segments.live.append(segment)
        should_close = bool(gap_index) or self._should_close_segment(segment, size)
        # Clear the flag before the write. A snapshot taken during the write sets it again for rows that this write does
        # not include, and clearing it afterwards would leave those rows unsynced.
        must_sync, self._sync = self._sync or should_close, False
        self._writing_index = end_index
        await self._folder.append(segment, rows, size, end_index - 1 if gap_index else end_index, sync=must_sync)
        # During the write, the journal may have started over, or a reader may have found this segment damaged and
        # dropped it. The counters below then describe other rows, and must not be advanced.
        if reset_count != self._reset_count or segment is not self.segments.open:
            return
        segment.has_rows |= bool(rows)
        segment.through = self._written_index = end_index
        if gap_index:
            segment.ends_at_gap = True
            del self._unwritten_gaps[0]
            self.write_now(sync=True)
        self._unwritten_bytes -= size
        self._tail_sizes.append((end_index, size + ROW_OVERHEAD_BYTES))
        self._trim_tail()
        if should_close:
            self.segments.open = None
