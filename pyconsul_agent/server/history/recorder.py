"""Turns the entries that the state machine applies into rows of the journal."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pyconsul_agent.aio.defects import log_failure
from pyconsul_agent.aio.log import Log
from pyconsul_agent.server.config import HistoryConfig
from pyconsul_agent.server.history.journal import REASON_BEHIND_SNAPSHOT, REASON_DEFECT, REASON_TOO_OLD, Journal
from pyconsul_agent.server.history.metadata import UNKNOWN_TERM
from pyconsul_agent.server.history.row_types import (
    INDEX,
    Row,
    with_temporary_keys,
)
from pyconsul_agent.server.history.rows import (
    FORGET_TREE_NOTE,
    RESTORE_NOTE_PREFIX,
    ROW_OVERHEAD_BYTES,
    CommitRowBuilder,
    forget_row,
    key_set_row,
    read_forget_tree_note,
    restore_row,
    row_size,
)
from pyconsul_agent.server.history.segments import MIB
from pyconsul_agent.server.metadata_tables import KEPT_VALUES
from pyconsul_agent.state.recorder import ClearedRows, ReplacedRow
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import EntryType, LogEntry
from pyconsul_agent.telemetry.log_limits import OnceLog
from pyconsul_agent.wire.external_checks import REPORTS_PREFIX

COMMIT_VALUE_BYTES_MAX = 16 * MIB
LARGE_COMMIT_WARNING = "the journal omits some values of a large commit, so a rollback may not be able to undo it"
TIMESTAMP_MAX_S = 2**33
"""Entry timestamps beyond this (the year 2242) are treated as missing."""


def _appended_at_ns(entry: LogEntry) -> int:
    """Return when the leader appended an entry, in nanoseconds, or 0 if the entry has no valid timestamp."""
    timestamp = entry.appended_at
    if 0 < timestamp.unix_seconds < TIMESTAMP_MAX_S:
        return timestamp.unix_seconds * NANOSECONDS_PER_SECOND + timestamp.nanoseconds
    return 0


class JournalRecorder:
    """Records each commit in a journal. Implements `fsm.machine.Observer`.

    `caught_up_index` returns where the cluster's log ended when this server caught up after starting, or None until
    that is known.
    """

    def __init__(
        self,
        journal: Journal,
        config: HistoryConfig,
        store: Store,
        log: Log,
        *,
        caught_up_index: Callable[[], int | None],
        wall_ns: Callable[[], int],
    ) -> None:
        self._journal = journal
        self._config = config
        self._wall_ns = wall_ns
        self._log = log
        self._large_commit_log = OnceLog(lambda: wall_ns() / NANOSECONDS_PER_SECOND, log.warn, LARGE_COMMIT_WARNING)
        self._store = store
        self._caught_up_index = caught_up_index
        self._entry = LogEntry()
        self._actor = ""
        self._is_replaying = True
        """Whether the current entry may predate this server's start."""
        self._recorded_prefixes: tuple[bytes, ...] = ()
        """The prefixes whose values are kept for the current entry."""
        self._is_entry_expired = self._lacks_term = False

    def on_apply(self, entry: LogEntry, actor: str, key_to_forget: bytes) -> None:
        """Note the entry that the following commits belong to, and carry out its request to forget values, if any."""
        self._entry = entry
        self._actor = actor
        if self._is_replaying:
            self._prepare_replayed(entry.index)
        if key_to_forget:
            self._journal.forget(key_to_forget, entry.index)
            self._add_row(forget_row(entry.index, self._entry_time_ns(), key_to_forget, actor, is_prefix=False))
        if actor.startswith((RESTORE_NOTE_PREFIX, FORGET_TREE_NOTE)):
            self._apply_note(entry.index, actor)

    def _apply_note(self, index: int, note: str) -> None:
        if note.startswith(RESTORE_NOTE_PREFIX):
            self._add_row(restore_row(index, self._entry_time_ns(), note))
            return
        actor, prefix = read_forget_tree_note(note)
        self._journal.forget_prefix(prefix, index)
        self._add_row(forget_row(index, self._entry_time_ns(), prefix, actor, is_prefix=True))

    def _add_row(self, row: Row) -> None:
        if row[INDEX] > self._journal.recorded_index:
            self._journal.add((row,), row_size(row), self._entry.index)

    def _apply_setting(self, index: int, text: str) -> None:
        self._journal.change_setting(index, text)
        self._is_replaying = True  # the next entry works out which prefixes are recorded

    def _prepare_replayed(self, index: int) -> None:
        """Decide which values to record for an entry that raft may be replaying.

        The raft log still contains values that no journal kept, or that every journal has forgotten. Replaying it must
        not bring them back.
        """
        if (caught_up_index := self._caught_up_index()) is not None:
            self._journal.values.start_recording_after(caught_up_index)
            self._is_replaying = index <= max([caught_up_index, *self._journal.values.floors.values()])
        self._is_entry_expired = self._is_replaying and self._entry_time_ns() < self._journal.oldest_ns
        self._recorded_prefixes = () if self._is_entry_expired else self._journal.values.prefixes_at_index(index)
        if self._is_entry_expired and index > self._journal.recorded_index and not self._journal.has_rows():
            self._journal.reset_after(index, REASON_TOO_OLD)

    def on_noop_applied(self, entry: LogEntry) -> None:
        """Record the start of a term at a no-op, which follows an election or a restore.

        If the no-op has no timestamp, the leader's first barrier is used instead.
        """
        is_noop = entry.type == EntryType.NOOP
        if is_noop or self._lacks_term:
            self._lacks_term = is_noop and not _appended_at_ns(entry)
            self._journal.terms.record_start(
                (entry.index, *(UNKNOWN_TERM if self._lacks_term else (entry.term, _appended_at_ns(entry))))
            )
            self._journal.write_now()

    def key_committed(self, old: DirEntry | None, new: DirEntry) -> None:
        """Record a commit that wrote a single key. This is the shortcut."""
        if new.modify_index > self._journal.recorded_index:
            key = new.key
            if old is not None and key.startswith(REPORTS_PREFIX):
                return
            should_keep_value = key.startswith(self._recorded_prefixes)
            row = key_set_row(self._entry_time_ns(), old, new, should_keep_value, self._actor)
            if key in self._store.expiries.rows:
                row = with_temporary_keys(row, (key,))
            self._journal.add(
                (row,), row_size(row) if should_keep_value else ROW_OVERHEAD_BYTES + len(key), self._entry.index
            )

    def committed(self, index: int, replaced_rows: Sequence[ReplacedRow], cleared_rows: Sequence[ClearedRows]) -> None:
        """Record any commit that `key_committed` does not cover."""
        row = KEPT_VALUES.entry(self._store.tables)
        if row is not None and row.modify_index == index > self._journal.values.changed_at:
            self._apply_setting(index, row.value)
        if index > self._journal.recorded_index:
            if self._is_entry_expired:
                budget_bytes = 0
            else:
                budget_bytes = min(COMMIT_VALUE_BYTES_MAX, self._config.value_bytes_max // 2)
            try:
                commit = CommitRowBuilder(
                    index, self._entry_time_ns(), self._recorded_prefixes, budget_bytes, self._actor, self._store.tables
                )
                rows = commit.derive(replaced_rows, cleared_rows, self._store.expiries.rows)
            # An exception here would reach the state machine, and stop every server again at each replay.
            except Exception as error:
                log_failure(self._log, "the journal cannot record a commit", error, index=index)
                self._journal.reset_after(index, REASON_DEFECT)
                return
            if commit.has_omitted_values and not self._is_entry_expired:
                self._large_commit_log.emit((), index=index, limit_bytes=budget_bytes)
            if rows:
                self._journal.add(rows, commit.size, self._entry.index)

    def on_snapshot(self) -> None:
        """Sync the journal, because raft may soon discard the log that could recreate its rows."""
        self._journal.write_now(sync=True)

    def on_state_replaced(self, index: int, at_start: bool, *, missed_entries: bool = True) -> None:
        """Handle a snapshot at `index` replacing the state, either at startup (`at_start`) or while running."""
        self._lacks_term = False
        if not at_start or index > self._journal.recorded_index or not self._journal.terms.history_at(index):
            self._journal.terms.mark_unknown_from(index)
        if not at_start:
            self._journal.record_gap(index, missed_entries)
        elif index > self._journal.recorded_index:
            self._journal.reset_after(index, REASON_BEHIND_SNAPSHOT)
        row = KEPT_VALUES.entry(self._store.tables)
        if row is not None and (not at_start or row.modify_index > self._journal.values.changed_at):
            self._apply_setting(index, row.value)
        elif not at_start:
            # The log may have gone back. Its next setting must not be mistaken for a replayed one.
            self._journal.values.changed_at = min(self._journal.values.changed_at, index)

    def _entry_time_ns(self) -> int:
        return _appended_at_ns(self._entry) or self._wall_ns()
