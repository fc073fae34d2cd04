"""`Recorder`, the protocol by which the store reports each commit to the journal of changes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from pyconsul_agent.state.table import Table
from pyconsul_agent.structs.kv import DirEntry

ReplacedRow = tuple[Table[Any], bytes, Any]
"""One write in a transaction: the table, the key, and the previous row or None."""
ClearedRows = tuple[Table[Any], list[bytes], list[Any], int]
"""A large deletion: table, keys in order, their rows, and how many writes came before it."""


class Recorder(Protocol):
    """Receives each commit after the tables are updated and before watchers wake. It must not modify its arguments.

    The store's expiry timers are still those from before the commit.
    """

    def key_committed(self, old: DirEntry | None, new: DirEntry) -> None:
        """Record a commit that wrote a single key."""

    def committed(self, index: int, replaced_rows: Sequence[ReplacedRow], cleared_rows: Sequence[ClearedRows]) -> None:
        """Record a commit that did not go through `key_committed`."""
