"""Undo records for registrations that are in effect while their files are still being written."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import TypeVar

T = TypeVar("T")
Undo = Callable[[], object]
Journal = dict[Hashable, Undo]
"""For each service or check that one request has changed, how it becomes what it was."""


class Rollbacks:
    """The journals of the requests that wait for the disk, the oldest first."""

    def __init__(self) -> None:
        self._waiting: list[Journal] = []
        self._recording: Journal | None = None

    def record(self, journal: Journal, work: Callable[[], T]) -> T:
        """Run `work`, whose changes go into `journal`. `close` must follow."""
        self._waiting.append(journal)
        self._recording = journal
        try:
            return work()
        finally:
            self._recording = None

    def note(self, key: Hashable, undo: Undo) -> None:
        """Before a registration changes `key`."""
        if self._recording is None:
            self.settle(key)
        else:
            self._recording.setdefault(key, undo)

    def settle(self, key: Hashable) -> None:
        """`key` changes for good, so no earlier request may put it back."""
        for journal in self._waiting:
            if journal is not self._recording:
                journal.pop(key, None)

    def close(self, journal: Journal, *, undo: bool) -> None:
        """The disk has answered. What a later request has changed again is undone only if that one fails too."""
        at = next(at for at, each in enumerate(self._waiting) if each is journal)
        del self._waiting[at]
        if not undo:
            return
        later = {key: each for each in reversed(self._waiting[at:]) for key in each}
        for key, step in journal.items():
            if key in later:
                later[key][key] = step
            else:
                step()
