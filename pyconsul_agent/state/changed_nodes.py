"""Tracks the nodes that recent commits changed, so that catalog views can be updated incrementally."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import islice

from pyconsul_agent.state.table import SEPARATOR
from pyconsul_agent.state.watch import ChangedKey

CHANGES_MAX = 4096
_KEYED_BY_NODE = frozenset({"nodes", "services", "checks"})


def node_of(key: bytes) -> bytes:
    """Return the node part of a node, service or check key."""
    return key.partition(SEPARATOR)[0]


class ChangedNodes:
    """Records which nodes changed, including their services and checks. Local to this server; ignores restores."""

    def __init__(self) -> None:
        self.position = 0
        """The total number of recorded changes, counting one per node per commit. It never decreases."""
        self._recent_node_keys: deque[bytes] = deque(maxlen=CHANGES_MAX)
        """The node keys of the last `min(position, CHANGES_MAX)` changes, newest first."""

    def record_commit(self, changed_keys: Iterable[ChangedKey]) -> None:
        """Record the nodes that a commit touched."""
        nodes = {node_of(key) for table, key in changed_keys if table in _KEYED_BY_NODE}
        self._recent_node_keys.extendleft(nodes)
        self.position += len(nodes)

    def since(self, position: int, count_max: int) -> list[bytes] | None:
        """Return the nodes changed since `position`, sorted, or None if they exceed `count_max` or the history."""
        count = self.position - position
        return sorted(set(islice(self._recent_node_keys, count))) if count <= min(count_max, CHANGES_MAX) else None
