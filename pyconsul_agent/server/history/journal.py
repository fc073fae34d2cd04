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

from pyconsul_agent.env.log import Log
from pyconsul_agent.env.tasks import TaskOwner
from pyconsul_agent.server.agreed_time import AgreedTime
from pyconsul_agent.server.config import HistoryConfig
from pyconsul_agent.server.history import setting
from pyconsul_agent.server.history.blocks import BLOCK_BYTES
from pyconsul_agent.server.history.folder import Folder, Found, Segment, SegmentLost
from pyconsul_agent.server.history.lookup import Wanted
from pyconsul_agent.server.history.metadata import UNKNOWN, KeptValues, Terms, busiest_owner
from pyconsul_agent.server.history.row_types import (
    INDEX,
    TIME_NS,
    Row,
    with_temporary,
)
from pyconsul_agent.server.history.rows import (
    FORGET_TREE_NOTE,
    RESTORE_NOTE,
    ROW_BYTES,
    Commit,
    forgot,
    key_set,
    read_forget_tree_note,
    restored,
    size_of,
    without_values,
)
from pyconsul_agent.server.metadata_tables import KEPT_VALUES
from pyconsul_agent.state.recorder import Cleared, Replaced
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import EntryType, LogEntry
from pyconsul_agent.wire.external_checks import REPORTS

MIB = 1024 * 1024
WRITE_AFTER_S = 1.0
WRITE_AFTER_BYTES = BLOCK_BYTES
UNWRITTEN_BYTES_MAX = 64 * MIB
"""The size limit for unwritten rows.

Beyond it, the disk is assumed to be broken or too slow, and the journal resets.
"""
TAIL_BYTES = 2 * MIB
"""How many bytes of already written rows stay in memory, for readers that are nearly up to date."""
NEAR_ROWS = 1024
"""How many rows of the tail are scanned. Older rows are found through the segments' indexes."""
SEGMENTS_PER_READ = 64
FORGOTTEN_MAX = 4096
"""The limit on keys whose values wait to be erased. Beyond it, the disk has failed, and the journal starts over."""
FORGOTTEN_PREFIXES_MAX = 64
"""The limit on prefixes whose values wait to be erased. Beyond it, the values of all keys are erased."""
UNWRITTEN_GAPS_MAX = 16
COMMIT_VALUE_BYTES_MAX = 16 * MIB
SEGMENT_BYTES = MIB
DISK_PARTS, VALUE_BYTES_MIN = 4, 8 * MIB
"""Values take at most a quarter of the disk space that is available to them, if that is more than the minimum."""
PARTS = 16
"""A segment takes at most 1/PARTS of each size limit and of `max_age`."""
FILE_BYTES_MIN = 4096
IDLE_S = 60.0
SECONDS_MAX = 2**33
"""Entry timestamps beyond this (the year 2242) are treated as missing."""

AGED = "the changes are older than history.max_age"
FULL = "the journal exceeded history.max_bytes"
REPLACED = "the server's state was replaced by a snapshot, in a restore or to catch up"
NOT_SEEN = "the server's journal ended before the snapshot that the server started from"
OTHER_LOG = "the server's journal was ahead of its raft log"
DAMAGED = "the server's journal was damaged, or one of its files was removed"
UNWRITTEN = "the server could not write its journal"
DEFECT = "the server could not record a commit"
EARLIER = "the changes were removed from the journal before the server's last start"

_INDEX = itemgetter(INDEX)


def _row_bytes(segment: Segment) -> int:
    """Return how much of `max_bytes` a segment uses.

    Indexes of first-format segments do not count. That format had none, and an upgrade must not drop part of a full
    journal.
    """
    return max(segment.size - segment.value_bytes + (segment.index_bytes if segment.format > 1 else 0), FILE_BYTES_MIN)


def _time_of(entry: LogEntry) -> int:
    """Return when the leader appended an entry, in nanoseconds, or 0 if the entry has no valid timestamp."""
    at = entry.appended_at
    return at.unix_seconds * NANOSECONDS_PER_SECOND + at.nanoseconds if 0 < at.unix_seconds < SECONDS_MAX else 0


class Journal:
    """Records each commit as rows. Implements `fsm.machine.Observer`.

    The journal has rows after index `since`, and every change after `complete_after`, up to `head`.

    `applied` returns the index of the last applied entry. `met_at` returns where the cluster's log ended when this
    server caught up after starting, or None until that is known. Rows expire only by the `agreed` time of the servers.
    """

    def __init__(
        self,
        config: HistoryConfig,
        folder: Folder,
        store: Store,
        log: Log,
        *,
        applied: Callable[[], int],
        met_at: Callable[[], int | None],
        wall_ns: Callable[[], int],
        agreed: AgreedTime | None = None,
    ) -> None:
        self.values = KeptValues(config.kv_prefixes)
        self.disk_free_bytes: int | None = None
        self.setting: setting.Setting | None = None
        """The cluster's setting of kept prefixes, as last seen. It survives the restore of a state that has none."""
        self._unsaved_settings: list[tuple[int, setting.Setting]] = []
        self.terms = Terms()
        self.trouble = ""
        """Why the journal cannot be written, or "" if it can."""
        self.since = 0
        self.why = EARLIER
        """The reason why the changes up to index `since` are no longer available."""
        self._config = config
        self._folder = folder
        self.applied = applied
        self._wall_ns = wall_ns
        self._agreed = agreed
        self._dating_ns = wall_ns if agreed is None else agreed.estimate_ns
        self._last_run_ns = wall_ns()
        """A timestamp from this server's previous run."""
        self._log = log
        self._tasks = TaskOwner(log)
        self._since_ns = wall_ns()
        self._store = store
        self._met_at = met_at
        self._entry, self._actor = LogEntry(), ""
        self._replays = True
        """Whether the current entry may predate this server's start."""
        self._recorded: tuple[bytes, ...] = ()
        """The prefixes whose values are kept for the current entry."""
        self._is_aged = self._lacks_term = False
        self._known = 0
        """Entries up to this index are already in the journal, and are skipped when raft replays them."""
        self._tail: list[Row] = []
        self._tail_after = 0
        self._written = 0
        """The index up to which the segments are complete."""
        self._claimed = 0
        """What `_written` will be when the write in progress completes."""
        self._unwritten_gaps: list[int] = []
        self._saved_gaps: set[int] = set()
        self._gap, self._gap_ns = 0, 0
        """Index and time of the newest gap."""
        self._unwritten_bytes = 0
        self._tail_sizes: list[tuple[int, int]] = []
        """Index and bytes of each write whose rows are still in the tail."""
        self._segments: list[Segment] = []
        self._open: Segment | None = None
        self._dropped: list[Segment] = []
        """Segments whose files still have to be removed."""
        self._resets = 0
        self._due = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._sync = self._unreadable = self._scrubbed = self._running = False

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    async def load(self) -> None:
        """Load the journal from disk. Call this before raft starts."""
        try:
            self._segments, terms, floors = await self._folder.load()
            self.terms = Terms(terms)
            if saved := await self._folder.load_setting():
                changed_at, text = saved
                self.setting = setting.decode(text)
                self.values.change(self.setting.effective(self._config).prefixes, changed_at)
            self.values.take_up(floors)
        except OSError as error:
            self._log.warn("the journal cannot be read, starting a new one", error=str(error))
            self.why, self._unreadable = DAMAGED, True
        if self._segments:
            first, last = self._segments[0], self._segments[-1]
            self.since, self._since_ns = first.after, first.began_ns
            self._known = self._written = self._tail_after = last.through
            self._last_run_ns = last.began_ns
            for segment, following in pairwise(self._segments):
                if segment.ends_at_gap:
                    self._gap, self._gap_ns = following.after, following.began_ns
            if last.through == last.after:
                self._dropped.append(self._segments.pop())

    def start(self, last_index: int) -> None:
        """Start the writer task. Raft has loaded a log that ends at `last_index`, and has applied nothing yet."""
        if self._known > last_index:
            self._begin_anew(0, OTHER_LOG)
            self.terms.unknown_from(0)
            self.values.take_up({})
        if self.values.changed_at > last_index:  # the setting is from another log
            self.setting = None
            self._unsaved_settings.append((0, setting.Setting()))
            self.values.change(self._config.kv_prefixes, 0)
        self._running = True
        self._due.set()
        self._tasks.start(self._keep(), "journal")

    async def stop(self) -> None:
        """Write the remaining rows and stop. Raft must have stopped already."""
        self._running = False
        self._write_now(sync=True)
        await self._tasks.ended()

    # --- calls from the state machine and raft ------------------------------------------------------------------------

    def applying(self, entry: LogEntry, actor: str, forgets: bytes) -> None:
        """Note the entry that the following commits belong to, and carry out its request to forget values, if any."""
        self._entry, self._actor = entry, actor
        if self._replays:
            self._prepare_replayed(entry.index)
        if forgets:
            self._forget(forgets, entry.index)
            self._add_row(forgot(entry.index, self._time_ns(), forgets, actor, is_prefix=False))
        if actor.startswith((RESTORE_NOTE, FORGET_TREE_NOTE)):
            self._apply_note(entry.index, actor)

    def _apply_note(self, index: int, note: str) -> None:
        if note.startswith(RESTORE_NOTE):
            self._add_row(restored(index, self._time_ns(), note))
            return
        actor, prefix = read_forget_tree_note(note)
        self.values.forgotten_prefixes[prefix] = index
        if len(self.values.forgotten_prefixes) > FORGOTTEN_PREFIXES_MAX:
            self.values.forgotten_prefixes, self.values.forgotten_through = {}, index
        self._tail = without_values(self._tail, self.values.allows)
        self._add_row(forgot(index, self._time_ns(), prefix, actor, is_prefix=True))
        self._write_now()

    def _add_row(self, row: Row) -> None:
        if row[INDEX] > self._known:
            self._tail.append(row)
            self._grew(size_of(row))

    def _follow_setting(self, index: int, text: str) -> None:
        """Apply the cluster's kept-prefix setting to changes after `index`, and erase values outside those prefixes."""
        self.setting = setting.decode(text)
        self._unsaved_settings.append((index, self.setting))
        self.values.change(self.setting.effective(self._config).prefixes, index)
        self._tail = without_values(self._tail, self.values.allows)
        self._replays = True  # the next entry works out which prefixes are recorded
        self._write_now()

    def _prepare_replayed(self, index: int) -> None:
        """Decide which values to record for an entry that raft may be replaying.

        The raft log still contains values that no journal kept, or that every journal has forgotten. Replaying it must
        not bring them back.
        """
        if (met_at := self._met_at()) is not None:
            self.values.begin_behind(met_at)
            self._replays = index <= max([met_at, *self.values.floors.values()])
        self._is_aged = self._replays and self._time_ns() < self.oldest_ns
        self._recorded = () if self._is_aged else self.values.recorded_at(index)
        if self._is_aged and index > self._known and not self._has_rows():
            self._begin_anew(index, AGED)

    def _forget(self, key: bytes, index: int) -> None:
        """Erase the values of `key` up to `index`: from memory now, and from the files with the next write."""
        self.values.forgotten[key] = index
        self._tail = without_values(self._tail, self.values.allows)
        if len(self.values.forgotten) > FORGOTTEN_MAX:
            self._begin_anew(max(index, self._known), UNWRITTEN)
            # This entry stands for all the others, so `has_erased` stays false until the files are removed.
            self.values.forgotten = {key: index}
        self._write_now()

    def applied_empty(self, entry: LogEntry) -> None:
        """Record the start of a term at a no-op, which follows an election or a restore.

        If the no-op has no timestamp, the leader's first barrier is used instead.
        """
        is_noop = entry.type == EntryType.NOOP
        if is_noop or self._lacks_term:
            self._lacks_term = is_noop and not _time_of(entry)
            self.terms.began((entry.index, *(UNKNOWN if self._lacks_term else (entry.term, _time_of(entry)))))
            self._write_now()

    def key_committed(self, old: DirEntry | None, new: DirEntry) -> None:
        """Record a commit that wrote a single key. This is the fast path."""
        if new.modify_index > self._known:
            key = new.key
            if old is not None and key.startswith(REPORTS):
                return
            kept = key.startswith(self._recorded)
            row = key_set(self._time_ns(), old, new, kept, self._actor)
            if key in self._store.expiries.rows:
                row = with_temporary(row, (key,))
            self._tail.append(row)
            size = size_of(row) if kept else ROW_BYTES + len(key)
            # The common case: a write is already scheduled and no limit is reached, so skip the call to `_grew`.
            if 0 < self._unwritten_bytes < WRITE_AFTER_BYTES - size:
                self._unwritten_bytes += size
            else:
                self._grew(size)

    def committed(self, index: int, replaced: Sequence[Replaced], cleared: Sequence[Cleared]) -> None:
        """Record any commit that `key_committed` does not cover."""
        row = KEPT_VALUES.entry(self._store.tables)
        if row is not None and row.modify_index == index > self.values.changed_at:
            self._follow_setting(index, row.value)
        if index > self._known:
            room = 0 if self._is_aged else min(COMMIT_VALUE_BYTES_MAX, self._config.value_bytes_max // 2)
            try:
                commit = Commit(index, self._time_ns(), self._recorded, room, self._actor, self._store.tables)
                rows = commit.derive(replaced, cleared, self._store.expiries.rows)
            # An exception here would reach the state machine, and stop every server again at each replay.
            except Exception as error:
                self._log.error(
                    "the journal cannot record a commit", index=index, error=f"{type(error).__name__}: {error}"
                )
                self._begin_anew(index, DEFECT)
                return
            if rows:
                self._tail += rows
                self._grew(commit.size)

    def snapshotting(self) -> None:
        """Sync the journal, because raft may soon discard the log that could recreate its rows."""
        self._write_now(sync=True)

    def jumped(self, index: int, at_start: bool, *, missed_entries: bool = True) -> None:
        """Handle a snapshot at `index` replacing the state, either at startup (`at_start`) or while running."""
        self._lacks_term = False
        if not at_start or index > self._known or not self.terms.history_at(index):
            self.terms.unknown_from(index)
        if not at_start:
            self._leave_gap(index, missed_entries)
        elif index > self._known:
            self._begin_anew(index, NOT_SEEN)
        row = KEPT_VALUES.entry(self._store.tables)
        if row is not None and (not at_start or row.modify_index > self.values.changed_at):
            self._follow_setting(index, row.value)
        elif not at_start:
            # The log may have gone back. Its next setting must not be mistaken for a replayed one.
            self.values.changed_at = min(self.values.changed_at, index)

    def _leave_gap(self, index: int, missed_entries: bool) -> None:
        """Record a gap at `index` and keep the earlier rows.

        Start over instead if the log went back, which happens when a restore was never committed.
        """
        # Include `_claimed`. A write in progress may be about to mark the segment complete up to an index that
        # `_written` does not show yet, and a gap cannot be placed inside that range.
        reached = max(self._known, self._claimed, self._tail[-1][INDEX] if self._tail else 0)
        if index <= reached or not self._has_rows() or len(self._unwritten_gaps) >= UNWRITTEN_GAPS_MAX:
            self._begin_anew(index, REPLACED)
            return
        self._known, self._gap, self._gap_ns = index, index, self._dating_ns()
        self._unwritten_gaps.append(index)
        # Another server may have committed `kv forget` while this one was behind. The snapshot skips that entry, and
        # does not say which key it named, so all earlier values must be erased.
        if missed_entries:
            self.values.forgotten_through = index
            self._tail = without_values(self._tail, self.values.allows)
        self._write_now(sync=True)

    def _time_ns(self) -> int:
        return _time_of(self._entry) or self._wall_ns()

    def _grew(self, size: int) -> None:
        """Account for new unwritten rows, and schedule a write."""
        before = self._unwritten_bytes
        self._unwritten_bytes += size
        if before > UNWRITTEN_BYTES_MAX:
            self._begin_anew(self._entry.index, UNWRITTEN)
        elif before + size > WRITE_AFTER_BYTES and not self.trouble:
            self._due.set()
        elif not before:
            self._write_in(WRITE_AFTER_S)

    # --- reading ------------------------------------------------------------------------------------------------------

    @property
    def head(self) -> int:
        """The index up to which the journal is complete."""
        return max(self.applied(), self._known)

    @property
    def has_gap(self) -> bool:
        """Whether the journal has rows from before a snapshot replaced the state."""
        return self._gap > self.since

    @property
    def complete_after(self) -> int:
        """The index after which the journal has every change."""
        return max(self.since, self._gap)

    @property
    def complete_since_ns(self) -> int:
        """The time since which the journal has every change."""
        return self._gap_ns if self.has_gap else self.since_ns

    @property
    def why_incomplete(self) -> str:
        """The reason why the journal is incomplete up to index `complete_after`."""
        return REPLACED if self.has_gap else self.why

    @property
    def is_young(self) -> bool:
        """Whether changes are missing for a reason other than the limits, so that another server may have them."""
        return self.complete_after > 0 and self.why_incomplete != FULL and self.complete_since_ns > self.oldest_ns

    @property
    def since_ns(self) -> int:
        """The time from which the journal has rows, in nanoseconds since 1970."""
        if self._segments:
            return self._segments[0].began_ns
        return min(self._since_ns, self._tail[0][TIME_NS]) if self._tail else self._since_ns

    @property
    def oldest_ns(self) -> int:
        """The `max_age` cutoff, in nanoseconds since 1970."""
        return self._wall_ns() - int(self._config.max_age_s * NANOSECONDS_PER_SECOND)

    @property
    def _expired_ns(self) -> int:
        """The time before which changes may be deleted.

        It uses the agreed time, so a fast clock deletes nothing early.
        """
        if self._agreed is None:
            return self.oldest_ns
        return self._agreed.now_ns_after(self._last_run_ns) - int(self._config.max_age_s * NANOSECONDS_PER_SECOND)

    @property
    def reach_s(self) -> float:
        """How many seconds back the journal is complete."""
        return max(self._wall_ns() - self.complete_since_ns, 0) / NANOSECONDS_PER_SECOND

    @property
    def sizes(self) -> tuple[int, int]:
        """The bytes that count against the limit for rows, and against the limit for values."""
        return sum(map(_row_bytes, self._segments)), sum(segment.value_bytes for segment in self._segments)

    @property
    def tail_after(self) -> int:
        """The index after which changes are read from memory instead of from disk."""
        near = min(self._tail[-NEAR_ROWS][INDEX], self._written) if len(self._tail) > NEAR_ROWS else 0
        return max(self._tail_after, self.since, near)

    def has_erased(self, index: int) -> bool:
        """Return whether all erasures requested by entries up to `index` have been applied to the files."""
        is_waiting = bool(self._dropped) or any(at <= index for at in self.values.forgotten.values())
        is_waiting |= self.values.forgotten_through > 0 or bool(self._unsaved_settings)
        is_waiting |= any(at <= index for at in self.values.forgotten_prefixes.values())
        return not index or (self.applied() >= index and not is_waiting)

    def tail(self, after: int, through: int) -> list[Row]:
        """Return the in-memory rows in (`after`, `through`]. `after` must be at least `tail_after`."""
        rows = self._tail
        return rows[bisect_right(rows, after, key=_INDEX) : bisect_right(rows, through, key=_INDEX)]

    async def read(self, wanted: Wanted, after: int, through: int, *, newest: bool) -> list[Found]:
        """Return the wanted blocks of the first (or last) segments between two indexes. Raises OSError.

        Both indexes must lie between `since` and `tail_after`.
        """
        first, last = (bisect_right(self._segments, at, key=attrgetter("through")) for at in (after, through - 1))
        segments = self._segments[first : last + 1][:: -1 if newest else 1][:SEGMENTS_PER_READ]
        found = await self._folder.find(segments, wanted, after, through)
        for each in found:
            if each.blocks is None:
                self.damaged(each.segment)
        # While the worker was reading, the journal may have dropped segments or started over. Blocks from such a
        # segment may belong to another history, so the result ends before the first segment that is gone.
        return [*takewhile(lambda each: each.segment in self._segments, found)]

    def damaged(self, segment: Segment) -> None:
        """Drop an unreadable segment and all segments before it."""
        if segment in self._segments:
            self._log.warn("a journal segment is damaged; dropping it and all earlier segments", file=segment.name)
            self._drop(self._segments.index(segment) + 1, DAMAGED)
            self._write_now()

    # --- forgetting ---------------------------------------------------------------------------------------------------

    def _has_rows(self) -> bool:
        return bool(self._tail) or any(segment.has_rows for segment in self._segments + self._dropped)

    def _begin_anew(self, index: int, why: str) -> None:
        """Drop all rows and start over after `index`."""
        if why != AGED and (self._known or self._has_rows()):
            say = self._log.info if why == REPLACED else self._log.warn  # a restore is not an error
            say("starting a new journal", index=index, reason=why)
        self._dropped += self._segments
        self._segments, self._open, self._tail, self._tail_sizes = [], None, [], []
        self.since = self._known = self._written = self._claimed = self._tail_after = index
        self._gap, self._unwritten_gaps = 0, []
        self.why, self._since_ns, self._unwritten_bytes = why, self._wall_ns(), 0
        self._resets += 1
        self._write_now(sync=True)

    def _drop(self, count: int, why: str) -> None:
        """Drop the oldest `count` segments."""
        dropped, self._segments = self._segments[:count], self._segments[count:]
        self._dropped += dropped
        self.since, self.why, self._since_ns = dropped[-1].through, why, self._wall_ns()
        if self._open in dropped:
            self._open = None
        self._trim_tail()

    def _trim_tail(self) -> None:
        sizes = self._tail_sizes
        total = sum(size for _, size in sizes)
        while sizes and (total > TAIL_BYTES or sizes[0][0] <= self.since):
            self._tail_after, size = sizes.pop(0)
            total -= size
        del self._tail[: bisect_right(self._tail, self._tail_after, key=_INDEX)]

    def _keep_limits(self) -> None:
        """Drop the oldest segments that exceed `max_bytes` or `max_age`."""
        sizes = [*map(_row_bytes, self._segments)]
        excess, count = sum(sizes) - self._config.max_bytes, 0
        while excess > 0:
            excess -= sizes[count]
            count += 1
        if count:
            self._drop(count, FULL)
        oldest_ns = self._expired_ns
        # Check both ends of a segment. If the clock was set back while it was open, its end looks older than it is.
        while len(self._segments) > 1 and max(each.began_ns for each in self._segments[:2]) <= oldest_ns:
            self._drop(1, AGED)

    # --- writing ------------------------------------------------------------------------------------------------------

    def _write_now(self, *, sync: bool = False) -> None:
        self._sync |= sync
        self._due.set()

    def _write_in(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._due.set) if self._running else None

    async def _keep(self) -> None:
        """Run the writer task: write whenever a write is due, and once more after `stop`."""
        goes_on = True
        while goes_on:
            await self._due.wait()
            self._due.clear()
            # Read the flag before writing. If `stop` is called during this write, rows may have arrived after the write
            # took its share, and one more round must flush them.
            goes_on = self._running
            try:
                await self._write()
            except OSError as error:
                self._write_failed(error)
            self._write_in(
                WRITE_AFTER_S if self._unwritten_bytes or self.trouble else min(IDLE_S, self._config.max_age_s / PARTS)
            )

    def _write_failed(self, error: OSError) -> None:
        if isinstance(error, SegmentLost):
            self.damaged(error.segment)
            # The metadata files may have been removed too.
            self.terms.is_saved = self.values.is_saved = self._scrubbed = False
            if self.setting is not None and not self._unsaved_settings:
                self._unsaved_settings.append((self.values.changed_at, self.setting))
        elif not self.trouble:
            self._log.warn("the journal cannot be written; its newest changes stay in memory", error=str(error))
        self.trouble, self._sync = str(error), True
        segment, self._open = self._open, None  # the segment may end in a partial write
        if segment is not None and segment.through == segment.after:
            self._segments.remove(segment)
            self._dropped.append(segment)

    async def _write(self) -> None:
        """Bring the files up to date: erase, append, index, and enforce the limits."""
        if self._unreadable:
            await self._folder.clear()
            self._unreadable = False
        await self._remove_dropped()
        if not self._scrubbed:
            await self._save_marks()
            await self._folder.keep_only(list(self._segments), self.values.prefixes)
            self._scrubbed = True
        await self._save_marks()
        if self._unwritten_bytes or self._sync or self._is_complete(self._open):
            await self._append()
        if self._open is None and not self._dropped:
            await self._append()  # the new segment's start time records when the previous one ended
        await self._index_one()
        await self._keep_value_limit()
        self._keep_limits()
        await self._remove_dropped()
        if self.trouble:
            self.trouble = ""
            self._log.info("the journal is writable again")

    async def _save_marks(self) -> None:
        """Save the settings, terms and floors, and erase forgotten values.

        This must finish before any later row is written. Suppose that the rows were written first and the server then
        crashed. After the restart, the segments would already cover the entries that caused these changes, and a
        snapshot may have replaced them in the log, so the changes would never be made.
        """
        terms, values = self.terms, self.values
        # Raft keeps applying entries during every await below, and they may add more work. So each step works on a copy
        # and clears only what it has done, and the loop ends only when nothing is left, with no await between that
        # check and the return.
        while self._unsaved_settings or values.has_unerased or not (terms.is_saved and values.is_saved):
            while self._unsaved_settings:
                index, changed = self._unsaved_settings[0]
                await self._folder.save_setting(index, changed.encode())
                await self._folder.keep_only(list(self._segments), changed.effective(self._config).prefixes)
                await self._remove_dropped()
                del self._unsaved_settings[0]
            saved = terms.all, values.floors
            if not (terms.is_saved and values.is_saved):
                await self._folder.save(*saved)
                # Both objects are replaced, never mutated, so identity shows whether they changed during the save.
                terms.is_saved, values.is_saved = terms.all is saved[0], values.floors is saved[1]
            if forgotten := dict(values.forgotten):
                for segment in list(self._segments):
                    await self._folder.erase(segment, forgotten)
                await self._remove_dropped()
                # A key that was forgotten again during the erasure has a higher index, and so stays pending.
                values.forgotten = dict(values.forgotten.items() - forgotten.items())
            if prefixes := dict(values.forgotten_prefixes):
                for segment in list(self._segments):
                    await self._folder.erase_prefixes(segment, prefixes)
                await self._remove_dropped()
                # A prefix that was forgotten again during the erasure has a higher index, and so stays pending.
                values.forgotten_prefixes = dict(values.forgotten_prefixes.items() - prefixes.items())
            if through := values.forgotten_through:
                for segment in list(self._segments):
                    await self._folder.erase_keys(segment, through)
                await self._remove_dropped()
                # Another request to erase all values may have raised the index during the awaits above. The segments
                # were only erased up to the old index, so that request must stay pending.
                if values.forgotten_through == through:
                    values.forgotten_through = 0

    async def _index_one(self) -> None:
        """Write the index file of the newest closed segment that lacks one.

        Each call indexes only one segment, so that new rows can be written in between.
        """
        waiting = [segment for segment in self._segments if not segment.is_indexed and segment is not self._open]
        if waiting and not await self._folder.index(waiting[-1]):
            self.damaged(waiting[-1])
        if len(waiting) > 1:
            self._due.set()

    async def _keep_value_limit(self) -> None:
        """Erase the values that exceed `max_age`, and then those that exceed the size limit.

        Age is checked here too because a segment is dropped by the start time of the next one, which is late if the
        server was down. For the size limit, a busy key or prefix loses its oldest values before any other key does.
        """
        oldest_ns = self._expired_ns
        for segment in [segment for segment in self._segments if segment.value_bytes]:
            may_be_aged = segment.began_ns < oldest_ns and segment is not self._open
            if not (may_be_aged and await self._folder.is_older(segment, oldest_ns)):
                break
            await self._folder.erase_all(segment)
        while self._exceeds_value_limit() and await self._erase_busiest():
            pass
        for segment in [segment for segment in self._segments if segment.value_bytes]:
            if not self._exceeds_value_limit():
                return
            await self._folder.erase_all(segment)

    def _exceeds_value_limit(self) -> bool:
        value_bytes, limit = self.sizes[1], self._config.value_bytes_max
        if self.disk_free_bytes is not None:
            limit = min(limit, max((self.disk_free_bytes + value_bytes) // DISK_PARTS, VALUE_BYTES_MIN))
        return value_bytes > limit

    async def _erase_busiest(self) -> bool:
        """Erase the oldest values of a busy key or prefix. Return False if there is none."""
        closed = [segment for segment in self._segments if segment.value_bytes and segment is not self._open]
        owners = {segment: await self._folder.value_owners(segment) for segment in closed}
        if (busiest := busiest_owner(owners.values(), self.sizes[1])) is None:
            return False
        await self._folder.erase_owner(next(segment for segment in closed if busiest in owners[segment]), busiest)
        return True

    def _is_complete(self, segment: Segment | None, more_bytes: int = 0) -> bool:
        """Return whether a segment is large or old enough to be closed."""
        if segment is None or not (segment.has_rows or more_bytes):
            return False
        span_s = abs(self._dating_ns() - segment.began_ns) / NANOSECONDS_PER_SECOND  # the clock may have been set back
        is_full = segment.size >= SEGMENT_BYTES or segment.value_bytes >= self._config.value_bytes_max // PARTS
        is_full |= segment.size - segment.value_bytes >= self._config.max_bytes // PARTS
        return is_full or span_s >= self._config.max_age_s / PARTS

    async def _append(self) -> None:
        """Write the rows that no segment has yet, up to the next gap."""
        await self._save_marks()
        # A gap must be on disk before the segment that ends at it. Another snapshot or a request to forget may arrive
        # during each await, so repeat until both are saved. There is no await from then until the rows are taken.
        while not self._saved_gaps.issuperset(self._unwritten_gaps):
            gaps = [*(each.through for each in self._segments if each.ends_at_gap), *self._unwritten_gaps]
            await self._folder.save_gaps(gaps)
            self._saved_gaps = set(gaps)
            await self._save_marks()
        gap = self._unwritten_gaps[0] if self._unwritten_gaps else 0
        through, resets = gap or self.head, self._resets
        rows = self.tail(self._written, through)
        size = sum(map(size_of, rows)) if gap else self._unwritten_bytes
        if (segment := self._open) is None:
            # Wait until dropped files are removed. One from another history may have the same name as the new segment,
            # or would appear to precede it after a crash.
            if self._dropped:
                return
            # Do not use the entries' timestamps: a leader with a wrong clock would make earlier segments expire.
            began_ns = self._dating_ns() if self._segments else self.since_ns
            segment = self._open = Segment(self._written, max(began_ns, 0), self._written)
            self._segments.append(segment)
        ends = bool(gap) or self._is_complete(segment, size)
        # Clear the flag before the write. A snapshot taken during the write sets it again for rows that this write does
        # not include, and clearing it afterwards would leave those rows unsynced.
        sync, self._sync = self._sync or ends, False
        self._claimed = through
        await self._folder.append(segment, rows, size, through - 1 if gap else through, sync=sync)
        # During the write, the journal may have started over, or a reader may have found this segment damaged and
        # dropped it. The counters below then describe other rows, and must not be advanced.
        if resets != self._resets or segment is not self._open:
            return
        segment.has_rows |= bool(rows)
        segment.through = self._written = through
        if gap:
            segment.ends_at_gap = True
            del self._unwritten_gaps[0]
            self._write_now(sync=True)
        self._unwritten_bytes -= size
        self._tail_sizes.append((through, size + ROW_BYTES))
        self._trim_tail()
        if ends:
            self._open = None

    async def _remove_dropped(self) -> None:
        while dropped := list(self._dropped):
            await self._folder.remove(dropped)
            # More segments may have been dropped during the await. They stay in the list for the next round.
            del self._dropped[: len(dropped)]
