"""The journal's metadata: the raft term ("history") that an index belongs to, and which values may be kept.

This module does no I/O.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from operator import itemgetter
from typing import NamedTuple

from pyconsul_agent.primitives import patterns
from pyconsul_agent.server.history.row_types import FORM, KEY, KEY_SET, Row
from pyconsul_agent.server.history.rows import value_bytes_of

TERMS_MAX = 1024
UNKNOWN_TERM = (-1, -1)
_HISTORY_ID_PATTERN = patterns.pattern(r"([0-9a-f]{1,16})\.([0-9a-f]{1,16})\.([0-9a-f]{1,16})")
_START_INDEX = itemgetter(0)

Term = tuple[int, int, int]
"""The index, raft term and time (nanoseconds) of the empty entry that a leader appends when elected or after a restore.
"""


def format_history_id(term: Term) -> str:
    """Return the history ID that clients see for a Raft term, or "" if the term is unknown."""
    return "" if term[1:] == UNKNOWN_TERM else ".".join(f"{number:x}" for number in term)


def parse_history_id(history: str) -> Term | None:
    """Parse the result of `format_history_id`. Returns None for any other text."""
    match = _HISTORY_ID_PATTERN.fullmatch(history)
    return None if match is None else (int(match[1], 16), int(match[2], 16), int(match[3], 16))


class Terms:
    """The terms of this server's log, oldest first. Each lasts until the next one begins.

    If two logs have the same first entry of a term, they are identical before that entry and for as long as both are in
    that term, because one leader wrote those entries. The time distinguishes clusters that use the same numbers.
    """

    def __init__(self, terms: Sequence[Term] = ()) -> None:
        self.all = list(terms)
        self.is_saved = True

    def record_start(self, term: Term) -> None:
        """Record the start of a term. Recording it again, as happens when raft replays its log, has no effect."""
        if term not in self.all:
            self.all = [*self.all[: bisect_left(self.all, term[0], key=_START_INDEX)], term][-TERMS_MAX:]
            self.is_saved = False

    def mark_unknown_from(self, index: int) -> None:
        """Record that the term at `index` is unknown, because this server did not see the entries up to it."""
        self.record_start((index, *UNKNOWN_TERM))

    def set_last_term(self, term: Term, through_index: int) -> None:
        """Replace an unknown last term with `term`, which another server reports to last until `through_index`."""
        if self.all and self.all[-1][1:] == UNKNOWN_TERM and term[0] <= self.all[-1][0] <= through_index:
            self.all = [*(known_term for known_term in self.all if known_term[0] < term[0]), term]
            self.is_saved = False

    def history_at(self, index: int) -> str:
        """Return the history ID of the term that `index` belongs to, or "" if it is unknown."""
        position = bisect_right(self.all, index, key=_START_INDEX)
        return format_history_id(self.all[position - 1]) if position else ""

    def has(self, history: str, index: int) -> bool:
        """Return whether this log matches another server's log up to `index`.

        `history` is the history ID that the other server reported at or after `index`.
        """
        if (term := parse_history_id(history)) is None:
            return False
        position = bisect_left(self.all, term[0], key=_START_INDEX)
        return self.all[position : position + 1] == [term] and all(
            index < next_term[0] for next_term in self.all[position + 1 : position + 2]
        )

    def had_term(self, index: int, raft_term: int, time_ns: int) -> bool:
        """Return whether this log was in `raft_term` at `index`, and that term began no later than `time_ns`."""
        position = bisect_right(self.all, index, key=_START_INDEX)
        return position > 0 and self.all[position - 1][1] == raft_term and self.all[position - 1][2] <= time_ns


class KeptValues:
    """Decides which KV values the journal may record and return."""

    def __init__(self, prefixes: tuple[bytes, ...]) -> None:
        self.prefixes = prefixes
        self.floors: dict[bytes, int] = {}
        """For each prefix, the index after which its values are recorded. Raft also replays older entries."""
        self.is_saved = False
        self.forgotten: dict[bytes, int] = {}
        """For each forgotten key, the index up to which its values still have to be erased from the files."""
        self.forgotten_through = 0
        """The index up to which the values of all keys are still to be erased from files."""
        self.forgotten_prefixes: dict[bytes, int] = {}
        """For each forgotten prefix, the index up to which its values still have to be erased from the files."""
        self.changed_at = 0
        """The index at which the cluster's setting last changed `prefixes`."""

    @property
    def has_unerased(self) -> bool:
        """Whether the files may still have forgotten values."""
        return bool(self.forgotten or self.forgotten_through or self.forgotten_prefixes)

    def change(self, prefixes: tuple[bytes, ...], index: int) -> None:
        """Keep the values under `prefixes` for changes after `index`."""
        self.prefixes = prefixes
        self.changed_at = index
        self.is_saved = False
        self.restore_floors(self.floors)

    def restore_floors(self, floors: Mapping[bytes, int]) -> None:
        """Restore the saved start indexes (`floors`) of the prefixes whose values are still kept."""
        self.floors = {prefix: floor for prefix, floor in floors.items() if prefix.startswith(self.prefixes)}
        for prefix in self.prefixes:
            if covering_floors := [floor for floor_key, floor in floors.items() if prefix.startswith(floor_key)]:
                self.floors[prefix] = min(covering_floors)

    def start_recording_after(self, index: int) -> None:
        """Start recording new prefixes after `index`, the end of the cluster's log when this server caught up."""
        if new_prefixes := [prefix for prefix in self.prefixes if prefix not in self.floors]:
            self.floors = self.floors | dict.fromkeys(new_prefixes, max(index, self.changed_at))
            self.is_saved = False

    def prefixes_at_index(self, index: int) -> tuple[bytes, ...]:
        """Return the prefixes whose values are recorded for the entry at `index`."""
        return tuple(prefix for prefix, floor in self.floors.items() if floor < index)

    def allows(self, index: int, key: bytes) -> bool:
        """Return whether the change of `key` at `index` may keep and show its values."""
        if self.forgotten_prefixes and is_forgotten(self.forgotten_prefixes, index, key):
            return False
        return key.startswith(self.prefixes) and index > max(self.forgotten.get(key, 0), self.forgotten_through)


def is_forgotten(prefixes: Mapping[bytes, int], index: int, key: bytes) -> bool:
    """Return whether a change is under a forgotten prefix, and happened no later than the request to forget it."""
    return any(index <= end_index and key.startswith(prefix) for prefix, end_index in prefixes.items())


OWNERS_PER_SEGMENT_MAX = 16
BUSY_SHARE_DIVISOR = 4
"""A key or a prefix is busy if it has at least a quarter of all kept values."""


class ValueOwner(NamedTuple):
    """A key, or a top-level prefix, that kept values are attributed to."""

    name: bytes
    is_prefix: bool

    def covers(self, key: bytes) -> bool:
        """Return whether this key's values belong to the owner."""
        return key.startswith(self.name) if self.is_prefix else key == self.name


def largest_owners(rows: Iterable[Row]) -> dict[ValueOwner, int]:
    """Return the keys and top-level prefixes that have the most value bytes in these rows."""
    sizes: Counter[ValueOwner] = Counter()
    for row in rows:
        if row[FORM] == KEY_SET and (size := value_bytes_of((row,))):
            directory, slash, _ = row[KEY].partition(b"/")
            sizes[ValueOwner(row[KEY], is_prefix=False)] += size
            if slash:
                sizes[ValueOwner(directory + slash, is_prefix=True)] += size
    return dict(sizes.most_common(OWNERS_PER_SEGMENT_MAX))


def without_owner(sizes: Mapping[ValueOwner, int], erased_owner: ValueOwner) -> dict[ValueOwner, int]:
    """Return what `largest_owners` would find after one owner's values have been erased."""
    remaining_sizes = {owner: size for owner, size in sizes.items() if not erased_owner.covers(owner.name)}
    return {
        owner: remaining_bytes
        for owner, size in remaining_sizes.items()
        if (remaining_bytes := size - (sizes.get(erased_owner, 0) if owner.covers(erased_owner.name) else 0)) > 0
    }


def busiest_owner(segments: Iterable[Mapping[ValueOwner, int]], total_bytes: int) -> ValueOwner | None:
    """Return the busy key with the most value bytes, or else the busy prefix with the most, or None."""
    sizes: Counter[ValueOwner] = Counter()
    for owners in segments:
        sizes.update(owners)
    busy_owners = [owner for owner, size in sizes.items() if size * BUSY_SHARE_DIVISOR >= total_bytes]
    return max(busy_owners, key=lambda owner: (not owner.is_prefix, sizes[owner]), default=None)
