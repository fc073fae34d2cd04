"""Undo records for registrations that are in effect while their files are still being written."""

from __future__ import annotations

from collections.abc import Callable, Hashable

Undo = Callable[[], object]
UndoLog = dict[Hashable, Undo]
"""The undo action for each service or check that one request has changed."""


class Rollbacks:
    """The journals of the requests that are waiting for the disk, oldest first."""

    def __init__(self) -> None:
        self._pending_logs: list[UndoLog] = []
        self._current_log: UndoLog | None = None

    def record[T](self, journal: UndoLog, apply_change: Callable[[], T]) -> T:
        """Run `apply_change` and record its changes in `journal`. The caller must call `close` afterwards."""
        self._pending_logs.append(journal)
        self._current_log = journal
        try:
            return apply_change()
        finally:
            self._current_log = None

    def record_undo(self, key: Hashable, undo: Undo) -> None:
        """Record how to undo a change to `key`. Call this before a registration makes the change."""
        if self._current_log is None:
            self.make_permanent(key)
        else:
            self._current_log.setdefault(key, undo)

    def make_permanent(self, key: Hashable) -> None:
        """Make a change to `key` permanent, so that no earlier request can undo it."""
        for journal in self._pending_logs:
            if journal is not self._current_log:
                journal.pop(key, None)

    def close(self, journal: UndoLog, *, undo: bool) -> None:
        """Close a journal after its disk write, rolling it back if `undo` is set.

        An entry that a later request has changed again is rolled back only if that request fails too.
        """
        index = next(position for position, other_journal in enumerate(self._pending_logs) if other_journal is journal)
        del self._pending_logs[index]
        if not undo:
            return
        next_log_by_key = {
            key: other_journal for other_journal in reversed(self._pending_logs[index:]) for key in other_journal
        }
        for key, step in journal.items():
            if key in next_log_by_key:
                next_log_by_key[key][key] = step
            else:
                step()
