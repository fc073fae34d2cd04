"""The file format of a journal segment: blocks of rows, each with a checksum. Does no I/O.

    length (4) | CRC-32 (4) | index (8) | forms (1) | closes (1) | rows, as a msgpack array

`index` is the index of the block's last row. The last block of a write has `closes` set, and its index says up to where
the segment is complete. Anything after the last readable closing block is ignored, so a write that a crash interrupted
has no effect.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Any

import msgpack

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.server.history.row_types import (
    FORM,
    INDEX,
    Row,
)
from pyconsul_agent.server.history.rows import KeepPredicate, is_v1_row, row_size, upgrade_row, without_values

BLOCK_BYTES = 256 * 1024
"""The target size of a block, by `row_size`. Packing or unpacking a block holds the GIL throughout."""
BLOCK_ROWS = 32
"""The maximum number of rows per block. It is small because reading one row requires unpacking its whole block."""
SEALED_BYTES_MAX = 64 * 1024 * 1024

_FRAME_HEADER = struct.Struct(">II")
_BLOCK_HEADER = struct.Struct(">QB?")
FRAME_BYTES = _FRAME_HEADER.size


class Block(Record):
    """A block whose rows have not been unpacked yet."""

    last: int
    forms: int
    closes: bool
    packed: bytes

    @property
    def size(self) -> int:
        """The number of bytes that the block takes in its file."""
        return _FRAME_HEADER.size + _BLOCK_HEADER.size + len(self.packed)

    def rows(self) -> Sequence[Row]:
        """Unpack the rows, in the current format. Raises DecodeError."""
        rows: Sequence[Row] = _unpack_block(self.packed)
        return [*map(upgrade_row, rows)] if rows and is_v1_row(rows[0]) else rows


def _unpack_block(data: bytes) -> Any:
    try:
        return msgpack.unpackb(data, use_list=False, unicode_errors="surrogateescape")
    except (ValueError, msgpack.UnpackException) as error:
        raise DecodeError(f"malformed block: {error}") from error


def split_rows(rows: Iterable[Row]) -> Iterator[Sequence[Row]]:
    """Split `rows` into runs of at most about `BLOCK_BYTES`. Always yields at least one run, which may be empty."""
    run: list[Row] = []
    size = 0
    for row in rows:
        if size >= BLOCK_BYTES:
            yield run
            run = []
            size = 0
        run.append(row)
        size += row_size(row)
    yield run


def encode_write(rows: Sequence[Row], size: int, through_index: int) -> Iterator[tuple[Block, Sequence[Row]]]:
    """Yield the blocks of one write, each with its rows.

    `rows` are all rows up to index `through_index` that the segment lacks, and `size` is their total `row_size`.
    """
    row_runs = split_rows(rows) if size > 2 * BLOCK_BYTES else (rows,)
    *leading_chunks, last_chunk = [
        run[offset : offset + BLOCK_ROWS] for run in row_runs for offset in range(0, len(run), BLOCK_ROWS)
    ] or [rows]
    for run in leading_chunks:
        yield _build_block(run, run[-1][INDEX], closes_write=False), run
    yield _build_block(last_chunk, through_index, closes_write=True), last_chunk


def _build_block(rows: Sequence[Row], last_index: int, *, closes_write: bool) -> Block:
    body = msgpack.packb(rows, unicode_errors="surrogateescape")
    return Block(last_index, sum(set(map(itemgetter(FORM), rows))), closes_write, body)


def encode(blocks: Iterable[Block]) -> bytes:
    """Return the bytes of these blocks as they are stored in a file."""
    return b"".join(
        _encode_frame(_BLOCK_HEADER.pack(block.last, block.forms, block.closes) + block.packed) for block in blocks
    )


def _encode_frame(body: bytes) -> bytes:
    return _FRAME_HEADER.pack(len(body), zlib.crc32(body)) + body


def readable_blocks(data: bytes) -> list[Block]:
    """Return the blocks in `data` up to the first one that is incomplete or damaged."""
    blocks: list[Block] = []
    offset = 0
    view = memoryview(data)
    while offset + _FRAME_HEADER.size <= len(data):
        length, checksum = _FRAME_HEADER.unpack_from(data, offset)
        body = view[offset + _FRAME_HEADER.size : offset + _FRAME_HEADER.size + length]
        if len(body) != length or length < _BLOCK_HEADER.size or zlib.crc32(body) != checksum:
            break
        last_index, row_type_mask, is_closing = _BLOCK_HEADER.unpack_from(body)
        blocks.append(Block(last_index, row_type_mask, is_closing, bytes(body[_BLOCK_HEADER.size :])))
        offset += _FRAME_HEADER.size + length
    return blocks


def decode(data: bytes) -> list[Block]:
    """Return the blocks of the complete writes at the start of `data`."""
    blocks = readable_blocks(data)
    while blocks and not blocks[-1].closes:
        blocks.pop()
    return blocks


def scrub_segment(data: bytes, should_keep: KeepPredicate | None) -> bytes:
    """Rewrite a segment with only the values that `should_keep` allows, and drop its unreadable tail.

    Raises DecodeError.
    """
    return encode(
        _build_block(without_values(_unpack_block(block.packed), should_keep), block.last, closes_write=block.closes)
        for block in decode(data)
    )


def encode_checksummed(value: object) -> bytes:
    """Encode a plain value with a length and a checksum, for index and metadata files."""
    return _encode_frame(msgpack.packb(value))


def checksummed_size(frame: bytes) -> int:
    """Return the size of a sealed value, given its first `FRAME_BYTES`. Raises DecodeError."""
    if len(frame) < _FRAME_HEADER.size or (length := int(_FRAME_HEADER.unpack_from(frame)[0])) > SEALED_BYTES_MAX:
        raise DecodeError("the block's frame is damaged")
    return _FRAME_HEADER.size + length


def decode_checksummed(data: bytes) -> Any:
    """Verify and decode a value that was encoded by `encode_checksummed`.

    Lists are returned as tuples. Raises DecodeError.
    """
    body = data[_FRAME_HEADER.size :]
    if data[: _FRAME_HEADER.size] != _FRAME_HEADER.pack(len(body), zlib.crc32(body)):
        raise DecodeError("the block's checksum does not match")
    return _unpack_block(body)
