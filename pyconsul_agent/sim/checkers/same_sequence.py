"""Checks that every server applies the same commands in the same order and gets the same results (I4)."""

from __future__ import annotations

import hashlib

from pyconsul_agent.sim.history import Violation
from pyconsul_agent.structs.raft import LogEntry


class ApplyOrderChecker:
    """Compares each applied entry and its result with those of the first server to apply that index."""

    def __init__(self) -> None:
        self._seen: dict[int, tuple[str, bytes, str]] = {}
        self._last_applied_index: dict[tuple[str, int], int] = {}

    def applied(self, server: str, boot_number: int, entry: LogEntry, result: object) -> None:
        """Check an entry that a server has applied. `boot_number` is the server's start count. Raises Violation."""
        previous_index = self._last_applied_index.get((server, boot_number), 0)
        if entry.index <= previous_index:
            raise Violation(f"I5 applied index goes backwards: {server} applies {entry.index} after {previous_index}")
        self._last_applied_index[server, boot_number] = entry.index
        content = hashlib.sha256(b"%d %d " % (entry.term, entry.type))
        for part in (entry.data or b"", entry.extensions or b""):
            content.update(b"%d " % len(part) + part)
        outcome = (content.digest(), f"{type(result).__name__} {result}")
        first_server, *first_outcome = self._seen.setdefault(entry.index, (server, *outcome))
        if tuple(first_outcome) != outcome:
            raise Violation(
                f"I4 same sequence: {server} and {first_server} differ at index {entry.index}:"
                f" results {outcome[1]!r}, {first_outcome[1]!r}"
            )
