"""The journal's files, in a directory, or in memory for a server without a data directory.

A segment's name contains the index after which it starts, its start time, and its format. A segment ends where the next
one starts, so only the last is read at startup. Each segment has an index file next to it. The other files are:

* `prefixes`: the prefixes under which the segments may contain values.
* `terms` and `floors`: see `metadata`.
* `setting`: a copy of the cluster's setting, which is needed at startup before the state is loaded.
* `gaps`: the indexes at which a snapshot replaced the state.

The file of the segment before a gap ends one index early. An earlier release, which ignores `gaps`, therefore treats
that segment as damaged, so none of its readers crosses the gap either.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple, Protocol

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import MutableRecord
from pyconsul_agent.server.history import blocks
from pyconsul_agent.server.history.blocks import BLOCK_BYTES, Block
from pyconsul_agent.server.history.lookup import (
    BlockFilter,
    GrowingIndex,
    SegmentIndex,
    StoredIndex,
    build_index,
    decode_blocks_strict,
)
from pyconsul_agent.server.history.metadata import (
    Term,
    ValueOwner,
    is_forgotten,
    largest_owners,
    without_owner,
)
from pyconsul_agent.server.history.row_types import (
    TIME_NS,
    Row,
)
from pyconsul_agent.server.history.rows import KeepPredicate

WRITE_BUFFER_BYTES = 1024 * 1024

PREFIXES_FILE = "prefixes"
TERMS_FILE = "terms"
FLOORS_FILE = "floors"
GAPS_FILE = "gaps"
SETTING_FILE = "setting"
INDEX_SUFFIX = ".index"
FORMAT_VERSION = 2
_SEGMENT_NAME = patterns.pattern(r"(\d{20})-(\d{1,19})\.v([12])")


class Segment(MutableRecord, eq=False):
    """The changes with an index in (`after`, `through`]. `JournalFiles` maintains the sizes."""

    after: int
    began_ns: int
    through: int
    size: int = 0
    has_rows: bool = False
    format: int = FORMAT_VERSION
    value_bytes: int = 0
    """The part of `size` taken by values. It is 0 until the segment has been written or indexed."""
    index_bytes: int = 0
    newest_ns: int | None = None
    """The timestamp of the segment's newest row, or None until `JournalFiles.is_older` has read it."""
    value_owners: dict[ValueOwner, int] | None = None
    """The keys and prefixes with the most value bytes, or None until `JournalFiles.value_owners` has read them."""
    ends_at_gap: bool = False
    """Whether a snapshot replaced the state at `through`."""

    @property
    def last_block(self) -> int:
        """The index up to which the segment's file is complete."""
        return self.through - 1 if self.ends_at_gap else self.through

    @property
    def name(self) -> str:
        return f"{self.after:020d}-{self.began_ns}.v{self.format}"

    @property
    def is_indexed(self) -> bool:
        """Whether the segment has an index file."""
        return self.index_bytes > 0


class SegmentLost(OSError):
    """A segment's file was removed or changed by another program."""

    def __init__(self, segment: Segment) -> None:
        super().__init__(f"{segment.name} was removed or changed")
        self.segment = segment


class FoundBlocks(NamedTuple):
    """The wanted blocks of a segment, which was complete up to `through`. `blocks` is None if it is damaged."""

    segment: Segment
    through: int
    blocks: list[Block] | None


class Storage(Protocol):
    """The part of `env.base.Files` that the journal needs."""

    def is_dir(self, path: str) -> bool: ...
    def list_dir(self, path: str) -> list[str]: ...
    def make_dirs(self, path: str) -> None: ...
    def read(self, path: str) -> bytes: ...
    def read_parts(self, path: str, parts: Sequence[tuple[int, int]]) -> list[bytes]: ...
    def write_atomic(self, path: str, data: bytes, *, sync: bool = True) -> None: ...
    def append(self, path: str, data: bytes, *, sync: bool = False) -> None: ...
    def remove(self, path: str) -> None: ...
    def remove_tree(self, path: str) -> None: ...
    def sync_dir(self, path: str) -> None: ...
    def size(self, path: str) -> int: ...


class MemoryStorage:
    """A single in-memory directory, which starts empty and is lost when the process exits."""

    def __init__(self) -> None:
        self._files: dict[str, bytearray] = {}

    def _file(self, path: str) -> bytearray:
        if path not in self._files:
            raise FileNotFoundError(path)
        return self._files[path]

    def is_dir(self, path: str) -> bool:
        return bool(self._files)

    def list_dir(self, path: str) -> list[str]:
        return sorted(name.rpartition("/")[2] for name in self._files)

    def make_dirs(self, path: str) -> None:
        """Do nothing: the directory exists as soon as it contains a file."""

    def read(self, path: str) -> bytes:
        return bytes(self._file(path))

    def read_parts(self, path: str, parts: Sequence[tuple[int, int]]) -> list[bytes]:
        return [bytes(self._file(path)[start:end]) for start, end in parts]

    def write_atomic(self, path: str, data: bytes, *, sync: bool = True) -> None:
        self._files[path] = bytearray(data)

    def append(self, path: str, data: bytes, *, sync: bool = False) -> None:
        self._files.setdefault(path, bytearray()).extend(data)

    def remove(self, path: str) -> None:
        self._files.pop(path, None)

    def remove_tree(self, path: str) -> None:
        self._files.clear()

    def sync_dir(self, path: str) -> None:
        """Do nothing: memory is not durable."""

    def size(self, path: str) -> int:
        return len(self._file(path))


async def run_inline[T](operation: Callable[[], T]) -> T:
    """Run `operation` immediately. This is the worker for a `MemoryStorage`."""
    return operation()


class JournalFiles:
    """Reads and writes the journal's files, which only their owner can read.

    All file access runs on `worker`, in the order of the calls, so a read never overlaps a write. Methods raise
    OSError.
    """

    def __init__(self, files: Storage, path: str, worker: Callable[[Callable[[], Any]], Awaitable[Any]]) -> None:
        self._files = files
        self._path = path
        self._worker = worker
        self._indexes: dict[Segment, SegmentIndex] = {}
        """The loaded index of each segment. Only the worker thread may access this."""

    async def _run_in_worker[T](self, operation: Callable[[], T]) -> T:
        result: T = await self._worker(operation)
        return result

    def _file(self, segment: Segment) -> str:
        return f"{self._path}/{segment.name}"

    def _read_if_exists(self, name: str) -> bytes | None:
        try:
            return self._files.read(f"{self._path}/{name}")
        except FileNotFoundError:
            return None

    def _remove_if_exists(self, path: str) -> None:
        with contextlib.suppress(FileNotFoundError):  # it was never written, or this is a second attempt
            self._files.remove(path)

    # --- the start ----------------------------------------------------------------------------------------------------

    async def load(self) -> tuple[list[Segment], Sequence[Term], dict[bytes, int]]:
        """Load the segments, oldest first, along with the saved Raft terms and each prefix's start index."""
        return await self._run_in_worker(self._load)

    async def load_setting(self) -> Sequence[Any]:
        """Load the setting that `save_setting` stored. The result is empty if there is none."""
        return await self._run_in_worker(partial(self._read_metadata, SETTING_FILE))

    def _load(self) -> tuple[list[Segment], Sequence[Term], dict[bytes, int]]:
        segments = self._list_segments()
        gaps = self._read_metadata(GAPS_FILE)
        for segment, next_segment in pairwise(segments):
            segment.through = next_segment.after
            segment.ends_at_gap = next_segment.after in gaps
        if segments:
            last_segment = segments[-1]
            # The previous process may have exited without syncing this segment. If a new segment were synced first and
            # the power then failed, this one would lose its end while the next one's name claimed that it is complete.
            self._files.append(self._file(last_segment), b"", sync=True)
            last_blocks = blocks.decode(self._files.read(self._file(last_segment)))
            last_segment.through = last_blocks[-1].last if last_blocks else last_segment.after
            # The server stopped after it closed this segment at a gap, but before it created the next one. The
            # segment's end covers the entries that the snapshot skipped, which this server never applied.
            if last_segment.through + 1 in gaps:
                raise OSError("the server stopped while a snapshot replaced its state")
        for segment in segments:
            with contextlib.suppress(OSError, DecodeError):  # a missing or damaged index is rebuilt later
                self._open_index(segment)
        saved_prefixes = _parse_prefixes(self._read_if_exists(PREFIXES_FILE)) or ()
        if segments and segments[-1].format == 1:  # an earlier release ran last, and kept neither terms nor floors
            return segments, (), dict.fromkeys(saved_prefixes, segments[-1].through)
        floors = {
            prefix: floor for prefix, floor in self._read_metadata(FLOORS_FILE) if prefix.startswith(saved_prefixes)
        }
        return segments, self._read_metadata(TERMS_FILE), floors

    def _list_segments(self) -> list[Segment]:
        names = self._files.list_dir(self._path) if self._files.is_dir(self._path) else []
        segments = []
        for match in filter(None, map(_SEGMENT_NAME.fullmatch, names)):
            after_index = int(match[1])
            size = self._files.size(f"{self._path}/{match[0]}")
            segments.append(Segment(after_index, int(match[2]), after_index, size, has_rows=True, format=int(match[3])))
        expected_names = {segment.name + suffix for segment in segments for suffix in ("", INDEX_SUFFIX)}
        for name in names:
            # Remove leftover files, because they may contain values.
            if name not in expected_names and name.endswith((".tmp", INDEX_SUFFIX, f".v{FORMAT_VERSION}")):
                self._files.remove(f"{self._path}/{name}")
        return segments

    def _read_metadata(self, name: str) -> Sequence[Any]:
        """Return the contents of a metadata file, or an empty result if it is missing or damaged.

        Losing such a file is safe: readers' saved positions are rejected, and values are kept only from now on.
        """
        try:
            records: Sequence[Any] = blocks.decode_checksummed(self._read_if_exists(name) or b"")
        except DecodeError:
            return ()
        return records

    # --- writing ------------------------------------------------------------------------------------------------------

    def _write_metadata(self, name: str, data: bytes) -> None:
        if self._read_if_exists(name) != data:
            self._files.make_dirs(self._path)
            self._files.sync_dir(self._path.rpartition("/")[0])
            self._files.write_atomic(f"{self._path}/{name}", data)

    async def save(self, terms: Sequence[Term], floors: Mapping[bytes, int]) -> None:
        """Durably store the raft terms, and the index from which each prefix's values are recorded (its floor)."""
        for name, value in ((FLOORS_FILE, sorted(floors.items())), (TERMS_FILE, terms)):
            await self._run_in_worker(partial(self._write_metadata, name, blocks.encode_checksummed(value)))

    async def save_setting(self, index: int, text: str) -> None:
        """Durably store the cluster's kept-prefix setting, with the index at which it was set."""
        await self._run_in_worker(partial(self._write_metadata, SETTING_FILE, blocks.encode_checksummed((index, text))))

    async def save_gaps(self, indexes: Sequence[int]) -> None:
        """Durably store the indexes at which snapshots left gaps.

        Call this before the write that closes such a segment.
        """
        await self._run_in_worker(partial(self._write_metadata, GAPS_FILE, blocks.encode_checksummed(indexes)))

    async def append(self, segment: Segment, rows: Sequence[Row], size: int, through_index: int, *, sync: bool) -> None:
        """Append rows to a segment, creating it if necessary. See `blocks.encode_write`. May raise SegmentLost."""

        def write() -> None:
            if segment.size:
                self._require_size(segment, segment.size)
            else:
                self._files.make_dirs(self._path)
                self._indexes[segment] = GrowingIndex()
            # If the write fails, the index stays removed and is later rebuilt from the file.
            index = self._indexes.pop(segment, None)
            new_size = segment.size
            buffer = bytearray()
            # The deletion of a tree is one write of any size, so only a part of it is encoded at a time.
            for block, block_rows in blocks.encode_write(rows, size, through_index):
                buffer += blocks.encode([block])
                new_size += block.size
                if isinstance(index, GrowingIndex):
                    index.add(block, block_rows)
                if block.closes or len(buffer) >= WRITE_BUFFER_BYTES:
                    self._files.append(self._file(segment), bytes(buffer), sync=sync and block.closes)
                    buffer.clear()
            self._require_size(segment, new_size)
            if sync:
                self._files.sync_dir(self._path)
            segment.size = new_size
            if isinstance(index, GrowingIndex):
                self._indexes[segment] = index
                segment.value_bytes = index.value_bytes

        await self._run_in_worker(write)

    def _require_size(self, segment: Segment, size: int) -> None:
        """Raise SegmentLost unless the segment's file has the expected size.

        If another program removes the file, the next append recreates it with only the later changes, and readers would
        silently miss the earlier ones. The removal can also happen between a check and the append, so `append` checks
        both before and after writing.
        """
        with contextlib.suppress(FileNotFoundError):
            if self._files.size(self._file(segment)) == size:
                return
        raise SegmentLost(segment)

    async def remove(self, segments: Sequence[Segment]) -> None:
        """Remove segments and their indexes durably."""

        def remove() -> None:
            for segment in segments:
                self._indexes.pop(segment, None)
                self._remove_if_exists(self._file(segment) + INDEX_SUFFIX)
                self._remove_if_exists(self._file(segment))
            if self._files.is_dir(self._path):
                self._files.sync_dir(self._path)

        await self._run_in_worker(remove)

    async def clear(self) -> None:
        """Remove all files, including those that `load` cannot read."""
        await self._run_in_worker(
            lambda: self._files.remove_tree(self._path) if self._files.is_dir(self._path) else None
        )

    # --- erasing values -----------------------------------------------------------------------------------------------

    async def keep_only_prefixes(self, segments: Sequence[Segment], prefixes: tuple[bytes, ...]) -> int:
        """Erase the values that `prefixes` do not cover, and return their size. Call this before the first `append`."""
        erased_bytes = 0
        saved_prefixes = _parse_prefixes(await self._run_in_worker(partial(self._read_if_exists, PREFIXES_FILE)))
        if saved_prefixes is None or not all(prefix.startswith(prefixes) for prefix in saved_prefixes):
            for segment in segments:
                erased_bytes += await self._run_in_worker(
                    partial(self._scrub_values, segment, lambda index, key: key.startswith(prefixes))
                )
        await self._run_in_worker(
            partial(self._write_metadata, PREFIXES_FILE, b"".join(prefix.hex().encode() + b"\n" for prefix in prefixes))
        )
        return erased_bytes

    async def erase(self, segment: Segment, last_indexes: Mapping[bytes, int]) -> None:
        """Erase values from a segment. `last_indexes` maps each key to the last index to erase."""
        await self._run_in_worker(
            partial(self._scrub_values, segment, lambda index, key: index > last_indexes.get(key, 0), [*last_indexes])
        )

    async def erase_prefixes(self, segment: Segment, last_indexes: Mapping[bytes, int]) -> None:
        """Erase values from a segment by prefix. `last_indexes` maps each prefix to the last index to erase."""

        def keeps(index: int, key: bytes) -> bool:
            return not is_forgotten(last_indexes, index, key)

        await self._run_in_worker(partial(self._scrub_values, segment, keeps, [*last_indexes]))

    async def erase_keys(self, segment: Segment, through_index: int) -> int:
        """Erase the values of all keys up to this index, and return their size."""
        return await self._run_in_worker(partial(self._scrub_values, segment, lambda index, key: index > through_index))

    async def erase_all(self, segment: Segment) -> None:
        """Erase every value in a segment."""
        await self._run_in_worker(partial(self._scrub_values, segment, None))

    async def value_owners(self, segment: Segment) -> dict[ValueOwner, int]:
        """Return the keys and prefixes with the most value bytes in a closed segment. A damaged one has none."""

        def read() -> dict[ValueOwner, int]:
            try:
                decoded_blocks = blocks.decode(self._read_if_exists(segment.name) or b"")
                return largest_owners(row for block in decoded_blocks for row in block.rows())
            except DecodeError:
                return {}

        if segment.value_owners is None:
            segment.value_owners = await self._run_in_worker(read)
        return segment.value_owners

    async def erase_owner(self, segment: Segment, owner: ValueOwner) -> None:
        """Erase the values of one key or prefix from a segment."""
        await self._run_in_worker(
            partial(self._scrub_values, segment, lambda index, key: not owner.covers(key), [owner.name])
        )
        segment.value_owners = without_owner(segment.value_owners or {}, owner)

    async def is_older(self, segment: Segment, time_ns: int) -> bool:
        """Return whether all rows of a closed segment are older than `time_ns`. A damaged segment counts as older."""

        def newest_ns() -> int:
            try:
                read = blocks.decode(self._read_if_exists(segment.name) or b"")
                return max((row[TIME_NS] for block in read for row in block.rows()), default=0)
            except DecodeError:
                return 0

        if segment.newest_ns is None:
            segment.newest_ns = await self._run_in_worker(newest_ns)
        return segment.newest_ns < time_ns

    def _scrub_values(
        self, segment: Segment, should_keep: KeepPredicate | None, if_contains_any: Sequence[bytes] = (b"",)
    ) -> int:
        """Rewrite a segment with only the values that `should_keep` allows, and return the size of the others.

        Skip it if it contains none of `if_contains_any`.
        """
        if (old_data := self._read_if_exists(segment.name)) is None:
            segment.value_bytes = 0
            return 0
        if not any(key in old_data for key in if_contains_any):
            return 0
        try:
            data = blocks.scrub_segment(old_data, should_keep)
            # A segment that has no index yet, such as the last one after a start, does not know its values' size.
            old_value_bytes = segment.value_bytes or (build_index(old_data).value_bytes if data != old_data else 0)
        except DecodeError:
            data, old_value_bytes = b"", 0  # its first reader reports the damage
        if data == old_data:
            return 0
        is_growing = isinstance(self._indexes.pop(segment, None), GrowingIndex)
        segment.index_bytes = 0
        self._remove_if_exists(self._file(segment) + INDEX_SUFFIX)
        self._files.write_atomic(self._file(segment), data)
        index = build_index(data)
        segment.value_bytes = index.value_bytes
        erased_bytes = max(old_value_bytes - index.value_bytes, 0)
        if not index.last_indexes or index.last_indexes[-1] < segment.last_block:
            # The segment is damaged. Its recorded size stays wrong, so that nothing is appended after the damage.
            return erased_bytes
        self._indexes[segment] = index
        segment.size = len(data)
        if not is_growing:
            self._index_segment(segment)
        return erased_bytes

    # --- indexes and reading ------------------------------------------------------------------------------------------

    async def index(self, segment: Segment) -> bool:
        """Write the index file of a closed segment. Returns False if the segment is damaged."""
        return await self._run_in_worker(partial(self._index_segment, segment))

    def _index_segment(self, segment: Segment) -> bool:
        try:
            size = self._files.size(self._file(segment))
            index = self._indexes.get(segment)
            if not isinstance(index, GrowingIndex) or size != segment.size:
                index = build_index(self._files.read(self._file(segment)))
            if not index.last_indexes or index.last_indexes[-1] < segment.last_block:
                return False
            segment.size = size
            self._files.write_atomic(self._file(segment) + INDEX_SUFFIX, index.encode(size), sync=False)
            self._open_index(segment)
        except FileNotFoundError, DecodeError:
            return False
        return True

    def _open_index(self, segment: Segment) -> None:
        """Load a segment's index file. Raises DecodeError if it is damaged or out of date."""
        index = StoredIndex(partial(self._files.read_parts, self._file(segment) + INDEX_SUFFIX))
        if index.file_size != segment.size or index.last_indexes[-1] < segment.last_block:
            raise DecodeError("the index does not belong to this segment")
        self._indexes[segment], segment.index_bytes, segment.value_bytes = index, index.size, index.value_bytes

    async def find(
        self, segments: Sequence[Segment], block_filter: BlockFilter, after_index: int, through_index: int
    ) -> list[FoundBlocks]:
        """Read the wanted blocks from the first of `segments`, stopping once about `BLOCK_BYTES` have been read."""
        # Take the ends now, on the event loop. The open segment may grow before the caller sees the result. If the
        # caller then used its new end, it would skip rows that were appended after the worker read the file.
        end_indexes = [segment.through for segment in segments]

        def find() -> list[FoundBlocks]:
            results: list[FoundBlocks] = []
            size = 0
            for segment, end in zip(segments, end_indexes, strict=True):
                try:
                    read = self._find_blocks(
                        segment, min(end, segment.last_block), block_filter, after_index, through_index
                    )
                # Other errors, such as running out of file descriptors, may be temporary and do not mean damage.
                except FileNotFoundError, DecodeError:
                    return [*results, FoundBlocks(segment, end, None)]
                results.append(FoundBlocks(segment, end, read))
                if (size := size + sum(len(block.packed) for block in read)) >= BLOCK_BYTES:
                    break
            return results

        return await self._run_in_worker(find)

    def _find_blocks(
        self, segment: Segment, end: int, block_filter: BlockFilter, after_index: int, through_index: int
    ) -> list[Block]:
        """Return the wanted blocks of a segment, or all its blocks if it has no usable index. Raises DecodeError."""
        parts = None
        if (index := self._indexes.get(segment)) is not None and index.last_indexes and index.last_indexes[-1] >= end:
            try:
                parts = index.parts(block_filter, after_index, through_index)
            except FileNotFoundError, DecodeError:
                del self._indexes[segment]
                segment.index_bytes = 0
        if parts is None:
            all_blocks = blocks.decode(self._files.read(self._file(segment)))
            if not all_blocks or all_blocks[-1].last < end:
                raise DecodeError("the segment is truncated")
            return all_blocks
        read = self._files.read_parts(self._file(segment), parts) if parts else []
        return [
            block
            for (start, stop), data in zip(parts, read, strict=True)
            for block in decode_blocks_strict(data, stop - start)
        ]


def _parse_prefixes(data: bytes | None) -> tuple[bytes, ...] | None:
    """Parse a `prefixes` file. Returns None if it is missing or damaged, in which case any value may be stored."""
    try:
        return None if data is None else tuple(bytes.fromhex(line.decode()) for line in data.splitlines())
    except ValueError:
        return None
