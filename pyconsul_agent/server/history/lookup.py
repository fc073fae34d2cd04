"""The index of a segment, which maps each subject to the blocks that have a row about it. Does no I/O.

A subject is a letter followed by a name. A key prefix, the rules of a token and a time span are therefore all ranges of
subjects. An index file has a head, which stays in memory, and sorted pages of subjects, which are read on demand. The
index is derived from its segment, and is rebuilt if it is missing or damaged.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.server.history import blocks, row_types
from pyconsul_agent.server.history.blocks import Block
from pyconsul_agent.server.history.row_types import (
    CATALOG_ROW_TYPES,
    KEY_SET,
    KEYS_DELETED,
    Row,
    as_catalog,
    as_keys_deleted,
    as_named,
)
from pyconsul_agent.server.history.rows import value_bytes_of
from pyconsul_agent.state.keys import exact_key
from pyconsul_agent.state.table import fold, prefix_end

KEY = b"k"
ACTOR = b"a"
FORM = b"f"
TIME = b"t"
DELETION = b"d"
NODE_NAME, SERVICE_NAME = b"n", b"s"
"""The subject prefixes for node and service names in their original case, which ACL rules match on.

Node rows have an empty service name.
"""
NODE_FOLDED = b"N"
SERVICE_FOLDED = b"S"
NAME_FOLDED = b"C"
TIME_SHIFT_BITS = 32
"""The low bits dropped from a time in nanoseconds, so that its index keys are about four seconds apart."""
SUBJECTS_PER_PAGE = 64

Range = tuple[bytes, bytes]
"""A half-open range of index keys (subjects)."""
Condition = Sequence[Range]
"""A list of index key ranges. A block matches if it has a key in any of them."""
BlockFilter = Sequence[Sequence[Condition]]
"""An index query, as a list of alternatives. A block matches if it meets every condition of one alternative."""
RangeReader = Callable[[Sequence[tuple[int, int]]], list[bytes]]
"""Reads byte ranges from one file."""


def exact_range(subject: bytes) -> Range:
    """Return the range that contains only `subject`."""
    return subject, subject + b"\0"


def prefix_range(prefix: bytes) -> Range:
    """Return the range of index keys that start with `prefix`, which includes the leading type letter."""
    return prefix, prefix_end(prefix) or b"\xff"


def time_key(time_ns: int) -> bytes:
    """Return the index key for a timestamp."""
    return TIME + (min(max(time_ns, 0), 2**63) >> TIME_SHIFT_BITS).to_bytes(4)


def index_keys(rows: Sequence[Row]) -> set[bytes]:
    """Return all index keys for these rows."""
    present_types = {row[row_types.FORM] for row in rows}
    times = {row[row_types.TIME_NS] >> TIME_SHIFT_BITS for row in rows}
    actors = {row[row_types.ACTOR] for row in rows}
    subjects = {KEY + row[row_types.KEY] for row in rows if row[row_types.FORM] == KEY_SET}
    subjects.update(
        [FORM + bytes((row_type,)) for row_type in present_types], [time_key(time << TIME_SHIFT_BITS) for time in times]
    )
    subjects.update([ACTOR + exact_key(actor) for actor in actors])
    if present_types == {KEY_SET}:
        return subjects
    for row in rows:
        row_type = row[row_types.FORM]
        if row_type == KEY_SET:
            continue
        if row_type == KEYS_DELETED:
            subjects.update(KEY + key for key in as_keys_deleted(row).keys)
            is_deleted = True
        elif row_type & CATALOG_ROW_TYPES:
            change = as_catalog(row)
            subjects.update((NODE_NAME + exact_key(change.node), NODE_FOLDED + change.node_folded))
            subjects.add(SERVICE_NAME + exact_key(change.service_name))
            subjects.update(SERVICE_FOLDED + name for name in (change.service_folded, *map(fold, change.node_services)))
            is_deleted = change.deleted
        else:
            named_row = as_named(row)
            subjects.update((NAME_FOLDED + fold(named_row.name), NAME_FOLDED + fold(named_row.id)))
            is_deleted = named_row.deleted
        if is_deleted:
            subjects.add(DELETION)
    return subjects


class SegmentIndex:
    """Locates the blocks of a segment.

    `offsets` has the start of each block, and the end of the last. `last_indexes` has each block's `Block.last`.
    """

    def __init__(self, offsets: Iterable[int] = (0,), last_indexes: Iterable[int] = (), value_bytes: int = 0) -> None:
        self.offsets = array("Q", offsets)
        self.last_indexes = array("Q", last_indexes)
        self.value_bytes = value_bytes

    def blocks_with(self, condition: Condition) -> set[int]:
        """Return the numbers of the blocks that meet `condition`. Raises DecodeError or OSError."""
        raise NotImplementedError

    def parts(self, block_filter: BlockFilter, after_index: int, through_index: int) -> list[tuple[int, int]]:
        """Return the byte ranges of the wanted blocks that may have rows in (`after_index`, `through_index`].

        Adjacent blocks are merged.
        """
        block_numbers: set[int] = set()
        for first_condition, *other_conditions in block_filter:
            matching_blocks = self.blocks_with(first_condition)
            for condition in other_conditions:
                matching_blocks = matching_blocks and matching_blocks & self.blocks_with(condition)
            block_numbers |= matching_blocks
        low = bisect_right(self.last_indexes, after_index)
        high = bisect_right(self.last_indexes, through_index)
        parts: list[tuple[int, int]] = []
        for number in sorted(number for number in block_numbers if low <= number <= high):
            start, end = self.offsets[number], self.offsets[number + 1]
            parts.append((parts.pop()[0] if parts and parts[-1][1] == start else start, end))
        return parts


class GrowingIndex(SegmentIndex):
    """The in-memory index of a segment that is still being written."""

    def __init__(self) -> None:
        super().__init__()
        self._blocks_by_subject: dict[bytes, tuple[int, ...] | list[int]] = {}
        self._ordered_subjects: list[bytes] = []
        self._unordered_subjects: list[bytes] = []

    def add(self, block: Block, rows: Sequence[Row]) -> None:
        """Index the segment's next block."""
        number = len(self.last_indexes)
        blocks_by_subject = self._blocks_by_subject
        subjects = index_keys(rows)
        new_subjects = subjects.difference(blocks_by_subject)
        for subject in subjects - new_subjects:
            if isinstance(block_numbers := blocks_by_subject[subject], list):
                block_numbers.append(number)
            else:
                blocks_by_subject[subject] = [*block_numbers, number]
        # Most keys occur only once, and can share this tuple.
        blocks_by_subject.update(dict.fromkeys(new_subjects, (number,)))
        self._unordered_subjects += new_subjects
        self.offsets.append(self.offsets[-1] + block.size)
        self.last_indexes.append(block.last)
        self.value_bytes += value_bytes_of(rows)

    def _sorted_subjects(self) -> list[bytes]:
        if self._unordered_subjects:
            self._ordered_subjects += self._unordered_subjects
            self._ordered_subjects.sort()
            self._unordered_subjects = []
        return self._ordered_subjects

    def blocks_with(self, condition: Condition) -> set[int]:
        subjects = self._sorted_subjects()
        block_numbers: set[int] = set()
        for low, high in condition:
            block_numbers.update(
                *map(self._blocks_by_subject.get, subjects[bisect_left(subjects, low) : bisect_left(subjects, high)])  # type: ignore[arg-type]
            )
        return block_numbers

    def encode(self, file_size: int) -> bytes:
        """Return the contents of the index file. `file_size` is the size of the segment's file."""
        subjects = self._sorted_subjects()
        chunks = [
            subjects[offset : offset + SUBJECTS_PER_PAGE] for offset in range(0, len(subjects), SUBJECTS_PER_PAGE)
        ]
        pages = [blocks.encode_checksummed((chunk, [*map(self._blocks_by_subject.get, chunk)])) for chunk in chunks]
        first_subjects = [chunk[0] for chunk in chunks]
        page_ends = [*accumulate(map(len, pages), initial=0)]
        head = (
            file_size,
            self.offsets.tolist(),
            self.last_indexes.tolist(),
            self.value_bytes,
            first_subjects,
            page_ends,
        )
        return b"".join((blocks.encode_checksummed(head), *pages))


class StoredIndex(SegmentIndex):
    """An index in a file. `size` is the size of that file, and `file_size` that of the segment when it was indexed."""

    def __init__(self, read: RangeReader) -> None:
        """Read the head of the index. Raises DecodeError or OSError."""
        self._read = read
        self._pages_offset = blocks.checksummed_size(read([(0, blocks.FRAME_BYTES)])[0])
        head = blocks.decode_checksummed(read([(0, self._pages_offset)])[0])
        file_size, offsets, last_indexes, value_bytes, first_subjects, page_ends = head[:6]
        super().__init__(offsets, last_indexes, value_bytes)
        self.file_size: int = file_size
        self._page_first_subjects: Sequence[bytes] = first_subjects
        self._page_ends = array("Q", page_ends)
        self.size = self._pages_offset + self._page_ends[-1]

    def blocks_with(self, condition: Condition) -> set[int]:
        first_subjects = self._page_first_subjects
        start = self._pages_offset
        page_ends = self._page_ends
        page_ranges = [
            range(max(bisect_right(first_subjects, low) - 1, 0), bisect_left(first_subjects, high))
            for low, high in condition
        ]
        page_numbers = sorted(set().union(*page_ranges))
        if page_numbers:
            data = self._read([(start + page_ends[number], start + page_ends[number + 1]) for number in page_numbers])
        else:
            data = []
        pages = dict(zip(page_numbers, map(blocks.decode_checksummed, data), strict=True))
        block_numbers: set[int] = set()
        for (low, high), page_range in zip(condition, page_ranges, strict=True):
            for subjects, block_lists in map(pages.__getitem__, page_range):
                block_numbers.update(*block_lists[bisect_left(subjects, low) : bisect_left(subjects, high)])
        return block_numbers


def build_index(data: bytes) -> GrowingIndex:
    """Build the index of the complete writes in a segment. Raises DecodeError."""
    index = GrowingIndex()
    for block in blocks.decode(data):
        index.add(block, block.rows())
    return index


def decode_blocks_strict(data: bytes, size: int) -> list[Block]:
    """Decode a byte range that an index refers to. Raises DecodeError unless all of it is readable."""
    intact_blocks = blocks.readable_blocks(data)
    if sum(block.size for block in intact_blocks) != size:
        raise DecodeError("a journal block is damaged")
    return intact_blocks
