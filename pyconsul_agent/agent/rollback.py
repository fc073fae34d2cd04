"""Undo records for registrations that are in effect while their files are still being written."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import TypeVar

T = TypeVar("T")
Undo = Callable[[], object]
UndoLog = dict[Hashable, Undo]
"""The undo action for each service or check that one request has changed."""


class Rollbacks:
    """The journals of the requests that are waiting for the disk, oldest first."""

    def __init__(self) -> None:
        self._waiting: list[UndoLog] = []
        self._recording: UndoLog | None = None

    def record(self, journal: UndoLog, work: Callable[[], T]) -> T:
        """Run `work` and record its changes in `journal`. The caller must call `close` afterwards."""
        self._waiting.append(journal)
        self._recording = journal
        try:
            return work()
        finally:
            self._recording = None

    def record_undo(self, key: Hashable, undo: Undo) -> None:
        """Record how to undo a change to `key`. Call this before a registration makes the change."""
        if self._recording is None:
            self.make_permanent(key)
        else:
            self._recording.setdefault(key, undo)

    def make_permanent(self, key: Hashable) -> None:
        """Make a change to `key` permanent, so that no earlier request can undo it."""
        for journal in self._waiting:
            if journal is not self._recording:
                journal.pop(key, None)

    def close(self, journal: UndoLog, *, undo: bool) -> None:
        """Close a journal after its disk write, rolling it back if `undo` is set.

        An entry that a later request has changed again is rolled back only if that request fails too.
        """
        at = next(position for position, other_journal in enumerate(self._waiting) if other_journal is journal)
        del self._waiting[at]
        if not undo:
            return
        later = {key: other_journal for other_journal in reversed(self._waiting[at:]) for key in other_journal}
        for key, step in journal.items():
            if key in later:
                later[key][key] = step
            else:
                step()
