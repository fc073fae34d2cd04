"""Watches for blocking queries: matches the keys that a commit changed against the keys that blocked queries read.

A watch covers a row (present or absent), a key prefix, a key of a secondary index or a whole table. The index table is
a table like the others, so "the index of service web" is a row. For prefixes the registry tries each *distinct length
in use*, not each watcher.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import contextmanager

from pyconsul_agent.primitives.record import MutableRecord, field

WATCHES_PER_READ_MAX = 2048
"""The maximum number of keys that one read watches individually. Beyond that, it watches whole tables."""

WATCHERS_MAX = 65_536
"""Limit on blocked reads per server. Further reads return immediately, and their callers retry."""

ChangedKey = tuple[str, bytes]
"""A (table name, key) pair that identifies a changed or watched row."""

IMPORTED_TABLE_PREFIX = "imported-"
"""The name prefix of the tables that contain nodes, services and checks imported from cluster peers."""

WATCHED_INDEXES = {
    "services": ("name", "connect"),
    "checks": ("service", "status"),
    "gateway-services": ("service",),
    f"{IMPORTED_TABLE_PREFIX}services": ("name", "connect"),
    f"{IMPORTED_TABLE_PREFIX}checks": ("service", "status"),
}
"""Secondary indexes by table. A commit touches their keys too, as rows of `<table>.<index>`."""


class WatchSet(MutableRecord):
    """The rows and prefixes that one read depends on. Filled by the query functions of this package."""

    rows: set[ChangedKey] = field(default_factory=set)
    """The watched rows and secondary index keys.

    Once there are `WATCHES_PER_READ_MAX`, `row` watches whole tables instead.
    """
    prefixes: set[ChangedKey] = field(default_factory=set)
    """The watched (table, key prefix) pairs. An empty prefix covers the whole table."""

    def row(self, table: str, key: bytes) -> None:
        """Watch a row, whether or not it exists."""
        if len(self.rows) >= WATCHES_PER_READ_MAX:
            self.prefixes.add((table, b""))
        else:
            self.rows.add((table, key))

    def lookup(self, table: str, index: str, key: bytes) -> None:
        """Watch the current and future rows under this key of a secondary index."""
        assert index in WATCHED_INDEXES[table]
        self.row(f"{table}.{index}", key)

    def prefix(self, table: str, prefix: bytes) -> None:
        """Watch all rows with this key prefix."""
        if len(self.prefixes) >= WATCHES_PER_READ_MAX:
            self.prefixes.add((table, b""))
        else:
            self.prefixes.add((table, prefix))

    def table(self, table: str) -> None:
        """Watch the whole table."""
        self.prefixes.add((table, b""))

    def include(self, other: WatchSet) -> None:
        """Watch everything that `other` watches."""
        self.rows |= other.rows
        self.prefixes |= other.prefixes


class Changes(MutableRecord):
    """The keys that one commit changed."""

    index: int
    touched: Set[ChangedKey]
    cleared: Sequence[tuple[str, Sequence[bytes]]] = ()
    """Deletions too large for `touched`: the table, and the keys in order."""

    def touches(self, watch: WatchSet) -> bool:
        """Return whether the commit touched anything in `watch`."""
        registry = WatchRegistry()
        registry.register(watch, lambda: None)
        return bool(registry.match(self.touched, self.cleared))


class WatchRegistry:
    """Blocked reads, indexed by what they watch."""

    def __init__(self) -> None:
        self._next_token = 0
        """The next registration token. Tokens are never reused, so they sort in registration order."""
        self._watchers: dict[int, tuple[tuple[ChangedKey, ...], tuple[ChangedKey, ...], Callable[[], None]]] = {}
        """Maps each token to its watched rows, its prefixes and its wake callback.

        There are at most `WATCHERS_MAX` entries, and each remains until `unregister`, even after a wakeup. Tuples are
        used because they need a fifth of the memory of a small set, and no lookups are required.
        """
        self._rows: dict[ChangedKey, set[int]] = {}
        """The inverse of `_watchers`: row -> tokens, as `_prefixes` is for prefixes. Neither holds an empty set."""
        self._prefixes: dict[ChangedKey, set[int]] = {}
        self._prefix_length_counts: dict[str, dict[int, int]] = {}
        """The number of registered prefixes, by table and prefix length. Zero counts are removed."""
        self._journals: dict[int, list[Changes]] = {}
        """For each open `journal`, the commits since it was opened, in order."""
        self._task_tokens: set[int] = set()
        self._waking_changes: Changes | None = None
        """The commit whose watchers are being woken."""

    def __bool__(self) -> bool:
        return bool(self._watchers or self._journals)

    def __len__(self) -> int:
        return len(self._watchers) - len(self._task_tokens) + len(self._journals)

    @contextmanager
    def journal(self) -> Iterator[list[Changes]]:
        """Collect the commits made during the block, for a sliced read that knows its watch set only at the end."""
        token, self._next_token = self._next_token, self._next_token + 1
        self._journals[token] = []
        try:
            yield self._journals[token]
        finally:
            del self._journals[token]

    def register(self, watch: WatchSet, wake: Callable[[], None]) -> int | None:
        """Register `wake` to be called when anything in `watch` changes.

        Return a token, or None if there are too many watchers. The contents of `watch` are copied.
        """
        if len(self._watchers) >= WATCHERS_MAX:
            return None
        return self._add(watch, wake)

    def register_task(self, watch: WatchSet, wake: Callable[[], None]) -> int:
        """Register one of the server's own tasks. It is never refused, and does not count as a blocked read."""
        token = self._add(watch, wake)
        self._task_tokens.add(token)
        return token

    def register_for_keys(self, table: str, on_change: Callable[[list[bytes] | None], None]) -> int:
        """Register a task that is told which keys of a table have changed. It gets None if that may be any of them."""

        def wake() -> None:
            changes = self._waking_changes
            if changes is None or changes.cleared:
                on_change(None)
            else:
                on_change([key for name, key in changes.touched if name == table])

        watch = WatchSet()
        watch.table(table)
        return self.register_task(watch, wake)

    def _add(self, watch: WatchSet, wake: Callable[[], None]) -> int:
        token = self._next_token
        self._next_token += 1
        self._watchers[token] = (tuple(watch.rows), tuple(watch.prefixes), wake)
        for row_key in watch.rows:
            self._rows.setdefault(row_key, set()).add(token)
        for table, prefix in watch.prefixes:
            self._prefixes.setdefault((table, prefix), set()).add(token)
            length_counts = self._prefix_length_counts.setdefault(table, {})
            length_counts[len(prefix)] = length_counts.get(len(prefix), 0) + 1
        return token

    def unregister(self, token: int) -> None:
        """Forget a registration; unknown tokens are ignored."""
        registration = self._watchers.pop(token, None)
        if registration is None:
            return
        self._task_tokens.discard(token)
        rows, prefixes, _ = registration
        for row_key in rows:
            _discard_token(self._rows, row_key, token)
        for table, prefix in prefixes:
            _discard_token(self._prefixes, (table, prefix), token)
            length_counts = self._prefix_length_counts[table]
            length_counts[len(prefix)] -= 1
            if not length_counts[len(prefix)]:
                del length_counts[len(prefix)]

    def match(
        self, changed_keys: Iterable[ChangedKey], cleared_keys: Iterable[tuple[str, Sequence[bytes]]] = ()
    ) -> list[int]:
        """Return the tokens whose watches match these changes, in order of registration."""
        matching_tokens: set[int] = set()
        prefixes: set[ChangedKey] = set()
        for table, key in changed_keys:
            matching_tokens |= self._rows.get((table, key), _NO_TOKENS)
            for length in self._prefix_length_counts.get(table, ()):
                if length <= len(key):
                    prefixes.add((table, key[:length]))
        for prefix in prefixes:  # once, however many keys were touched under it
            matching_tokens |= self._prefixes.get(prefix, _NO_TOKENS)
        for table, keys in cleared_keys:
            for watches, is_match in ((self._rows, bytes.__eq__), (self._prefixes, bytes.startswith)):
                for (name, key), tokens in watches.items():
                    if (
                        name == table
                        and (position := bisect_left(keys, key)) < len(keys)
                        and is_match(keys[position], key)
                    ):
                        matching_tokens |= tokens
        return sorted(matching_tokens)

    def notify(self, changes: Changes) -> None:
        """Wake the reads that a commit affects. Called after the commit is visible."""
        for journal in self._journals.values():
            journal.append(changes)
        for changed_key in changes.touched:  # most commits affect no watcher
            if changed_key in self._rows or self._prefix_length_counts.get(changed_key[0]) or changes.cleared:
                self._wake_watchers(self.match(changes.touched, changes.cleared), changes)
                return

    def wake_all(self) -> None:
        """Wake all reads, as after the whole store was replaced."""
        self._wake_watchers(sorted(self._watchers), None)

    def _wake_watchers(self, tokens: list[int], changes: Changes | None) -> None:
        self._waking_changes = changes
        for token in tokens:
            self._watchers[token][2]()
        self._waking_changes = None


_NO_TOKENS: frozenset[int] = frozenset()


def _discard_token(table: dict[ChangedKey, set[int]], watched_key: ChangedKey, token: int) -> None:
    tokens = table[watched_key]
    tokens.discard(token)
    if not tokens:
        del table[watched_key]
