"""Reads the segments of Consul's write-ahead log (hashicorp/raft-wal). Performs no I/O itself.

A segment is a header and frames, which are aligned to 8 bytes. Each write appends a batch of frames, and a commit frame
with the CRC-32C of all bytes since the previous one. Only the last segment is unsealed. A crash can tear its last
batch, which was then never acknowledged. Any other invalid batch is damage.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.record import Record
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.wire.bolt import ReadAt
from pyconsul_agent.wire.crc import crc32c
from pyconsul_agent.wire.go.gotime import decode_time
from pyconsul_agent.wire.protobuf import read_varint

MAGIC = 0x58EB6B0D
VERSION = 0
BINARY_CODEC = 1
ENTRY_FRAME, INDEX_FRAME, COMMIT_FRAME = 1, 2, 3
FRAME_BYTES_MAX = 64 * 1024 * 1024
SCAN_BYTES = 1024 * 1024
UNSEALED_TIME = "0001-01-01T00:00:00Z"

SEGMENT_HEADER = struct.Struct("<I3xBQQQ")
"""Magic, version, index of the first frame's entry, ID, and codec."""
FRAME_HEADER = struct.Struct("<B3xI")
"""Kind, and the size of the payload or a commit's checksum."""
_COMMIT_PREFIX = bytes([COMMIT_FRAME, 0, 0, 0])


class Segment(Record, kw_only=True):
    """A segment as the log's metadata describes it. Truncations change only `min_index` and `max_index`."""

    id: int
    base_index: int
    min_index: int
    max_index: int | None
    """The last entry of a sealed segment. The unsealed one ends with its last valid batch."""

    @property
    def file_name(self) -> str:
        """The name of its file in the log's directory."""
        return f"{self.base_index:020d}-{self.id:016x}.wal"


class _Batch(Record):
    """The offset and size of each entry's payload, the offset after the commit frame, and whether its sum is right."""

    payloads: list[tuple[int, int]]
    end: int
    is_intact: bool


def decode_segments(data: bytes) -> list[Segment]:
    """Decode the log's metadata. Raises DecodeError."""
    try:
        rows = json.loads(data)["Segments"] or ()
        segments = [_decode_segment(row) for row in rows]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise DecodeError(f"the list of segments is damaged: {type(error).__name__}: {error}") from None
    if any(segment.max_index is None for segment in segments[:-1]):
        raise DecodeError("a segment before the last one is not sealed")
    return segments


def _decode_segment(row: dict[str, object]) -> Segment:
    def number(name: str) -> int:
        value = row[name]
        if type(value) is not int or value < 0:
            raise ValueError(f"{name} is no index")
        return value

    if number("Codec") != BINARY_CODEC:
        raise DecodeError(f"a segment uses codec {row['Codec']}, and only {BINARY_CODEC} is supported")
    max_index = None if row["SealTime"] == UNSEALED_TIME else number("MaxIndex")
    return Segment(id=number("ID"), base_index=number("BaseIndex"), min_index=number("MinIndex"), max_index=max_index)


def read_entries(read_at: ReadAt, segment: Segment, first_index: int) -> Iterator[LogEntry]:
    """Yield the segment's acknowledged entries from `first_index` on. Raises DecodeError."""
    first_index = max(first_index, segment.min_index)
    index = segment.base_index
    offset = 0
    while segment.max_index is None or index <= segment.max_index:
        batch = _read_batch(read_at, offset)
        if batch is None or not batch.is_intact:
            if segment.max_index is not None or _was_acknowledged(read_at, offset, batch):
                raise DecodeError(f"the write that starts at byte {offset}, with entry {index}, is damaged")
            return
        if not offset:
            _check_header(read_at, segment)
        for payload_offset, size in batch.payloads:
            if index >= first_index and (segment.max_index is None or index <= segment.max_index):
                yield _decode_entry(read_at(payload_offset, size), index)
            index += 1
        offset = batch.end


def _check_header(read_at: ReadAt, segment: Segment) -> None:
    magic, version, *identity = SEGMENT_HEADER.unpack(read_at(0, SEGMENT_HEADER.size))
    if (magic, version) != (MAGIC, VERSION):
        raise DecodeError(f"it has an unknown format (magic {magic:#x}, version {version})")
    if identity != [segment.base_index, segment.id, BINARY_CODEC]:
        raise DecodeError("its header belongs to another segment")


def _read_batch(read_at: ReadAt, start: int) -> _Batch | None:
    """Return the batch at `start`, or None if its frames do not lead to a commit. The first includes the header."""
    payloads: list[tuple[int, int]] = []
    offset = start or SEGMENT_HEADER.size
    while len(header := read_at(offset, FRAME_HEADER.size)) == FRAME_HEADER.size:
        kind, number = FRAME_HEADER.unpack(header)
        if kind == COMMIT_FRAME:
            return _Batch(payloads, offset + FRAME_HEADER.size, _checksum(read_at, start, offset) == number)
        if kind not in (ENTRY_FRAME, INDEX_FRAME) or number > FRAME_BYTES_MAX:
            break
        offset += FRAME_HEADER.size
        if kind == ENTRY_FRAME:
            payloads.append((offset, number))
        offset += number + -number % FRAME_HEADER.size
    return None


def _checksum(read_at: ReadAt, start: int, end: int) -> int:
    checksum = 0
    for offset in range(start, end, SCAN_BYTES):
        checksum = crc32c(read_at(offset, min(SCAN_BYTES, end - offset)), checksum)
    return checksum


def _was_acknowledged(read_at: ReadAt, start: int, batch: _Batch | None) -> bool:
    """Return whether another write follows an invalid batch. A write begins only after the previous one is durable.

    Consul itself ends its log at the first invalid frame, and silently loses what follows.
    """
    if batch is not None and read_at(batch.end, 1) == bytes([ENTRY_FRAME]):
        return True
    for offset in _commit_like_offsets(read_at, start):
        later_batch = _read_batch(read_at, offset + FRAME_HEADER.size)
        if later_batch is not None and later_batch.is_intact and later_batch.payloads:
            return True
    return False


def _commit_like_offsets(read_at: ReadAt, start: int) -> Iterator[int]:
    """Yield the aligned offsets from `start` on whose bytes look like a commit frame."""
    while chunk := read_at(start, SCAN_BYTES):
        position = chunk.find(_COMMIT_PREFIX)
        while position >= 0:
            if not position % FRAME_HEADER.size:
                yield start + position
            position = chunk.find(_COMMIT_PREFIX, position + 1)
        start += len(chunk)


def _decode_entry(payload: bytes, expected_index: int) -> LogEntry:
    index, offset = read_varint(payload, 0)
    term, offset = read_varint(payload, offset)
    kind, offset = read_varint(payload, offset)
    data, offset = _read_bytes(payload, offset)
    extensions, offset = _read_bytes(payload, offset)
    if index != expected_index:
        raise DecodeError(f"entry {index} is in the place of entry {expected_index}")
    appended_at = decode_time(payload[offset:])
    return LogEntry(index=index, term=term, type=kind, data=data, extensions=extensions, appended_at=appended_at)


def _read_bytes(payload: bytes, offset: int) -> tuple[bytes | None, int]:
    size, offset = read_varint(payload, offset)
    if size > len(payload) - offset:
        raise DecodeError("an entry is truncated")
    return payload[offset : offset + size] or None, offset + size
