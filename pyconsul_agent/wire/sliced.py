"""Encodes and decodes large msgpack replies in slices (`structs.slices`), with the same results as `wire.msgpack`."""

from __future__ import annotations

import types
import typing
from collections.abc import Callable, Mapping
from functools import cache
from io import BytesIO
from typing import Any

import msgpack

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import fields, is_record
from pyconsul_agent.structs.requests import IndexedDirEntries
from pyconsul_agent.structs.slices import (
    LARGE_ROW_COUNT,
    ROW_BYTES,
    SLICE_ROWS,
    HoldsRows,
    Steps,
    batches,
    count_rows,
    weight_of,
)
from pyconsul_agent.wire.encoded_list import ROW_MEMORY_FACTOR
from pyconsul_agent.wire.msgpack import build, decode, encode, encode_rows, to_plain_shallow

_DecodedRun = tuple[bytes, tuple[Any, ...]]
"""The bytes of consecutive rows, and the decoded rows."""

LARGE_BYTES = 256 * 1024
SLICE_BYTES = 64 * 1024
RUN_BYTES = 16 * 1024
DECODED_KEY_BYTES = 192
"""How much more memory a decoded KV entry takes than its encoding."""
_MAP_MARKERS = frozenset({*range(0x80, 0x90), 0xDE, 0xDF})
_ARRAY_MARKERS = frozenset({*range(0x90, 0xA0), 0xDC, 0xDD})
_ARRAY_32 = b"\xdd"


def encode_in_steps(value: object, on_growth: Callable[[int], None] = lambda size: None) -> Steps[bytes]:
    """Encode like `msgpack.encode`, yielding between slices. `on_growth` receives each increase in size."""
    if count_rows(value) <= LARGE_ROW_COUNT:
        return encode(value)
    # This buffer grows in place and returns its bytes without a copy. Copying 50 MB would take a whole slice.
    with BytesIO() as buffer:
        yield
        reported_bytes = _value_bytes(value)
        on_growth(reported_bytes)
        for _ in _write(value, buffer):
            if buffer.tell() > reported_bytes:
                on_growth(buffer.tell() - reported_bytes)
                reported_bytes = buffer.tell()
            yield
        yield
        return buffer.getvalue()


def _value_bytes(reply: object) -> int:
    """Return the size of the values in a list of keys. It is known before anything is encoded."""
    entries = getattr(reply, "entries", None) or ()
    return (weight_of(entries) - len(entries)) * ROW_BYTES


def _write(value: object, out: BytesIO) -> Steps[None]:
    if count_rows(value) <= LARGE_ROW_COUNT:
        out.write(encode_rows(value))
    elif isinstance(value, list | tuple):
        out.write(msgpack.Packer().pack_array_header(len(value)))
        for batch in batches(value):
            yield
            if count_rows(batch) <= SLICE_ROWS and is_record(batch[0]):
                out.writelines(map(encode_rows, batch))
                continue
            for row in batch:
                yield from _write(row, out)
    else:
        items = value if isinstance(value, dict) else to_plain_shallow(value)
        out.write(msgpack.Packer().pack_map_header(len(items)))
        for position, (key, item) in enumerate(items.items()):
            if not position % SLICE_ROWS:
                yield
            out.write(encode(key))
            yield from _write(item, out)


class DecodedRuns:
    """The runs of rows in the last reply to a query, so that unchanged rows are not decoded again.

    A run is found by the bytes of its first row, so an insertion or a deletion does not affect the runs after it. Only
    the runs in the first `bytes_max` bytes of a reply are kept.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.runs: dict[Any, dict[bytes, _DecodedRun]] = {}
        """The runs by the type of their list."""


def decoded_bytes(target_type: type, data: bytes) -> int:
    """Estimate the memory of a decoded reply. Raises DecodeError.

    The values of keys take no more memory than their encoding, so a list of keys is estimated from its length.
    """
    row_bytes = ROW_MEMORY_FACTOR * len(data)
    if target_type is not IndexedDirEntries:
        return row_bytes
    return min(row_bytes, len(data) + DECODED_KEY_BYTES * _count_entries(data))


def _count_entries(data: bytes) -> int:
    unpacker = msgpack.Unpacker(BytesIO(data), raw=True, max_buffer_size=len(data), read_size=min(RUN_BYTES, len(data)))
    try:
        for _ in range(unpacker.read_map_header()):
            if unpacker.unpack() == b"Entries":
                return int(unpacker.read_array_header())
            unpacker.skip()
    except (ValueError, msgpack.UnpackException, RecursionError, TypeError) as error:
        raise DecodeError(f"malformed msgpack: {type(error).__name__}: {error}"[:200]) from error
    return 0


def decode_in_steps[T](target_type: type[T], data: bytes, known_runs: DecodedRuns | None = None) -> Steps[T]:
    """Decode like `msgpack.decode`, yielding between slices. Raises DecodeError."""
    if len(data) <= LARGE_BYTES:
        return decode(target_type, data)
    yield
    reader = _SlicedDecoder(data, known_runs or DecodedRuns(0))
    try:
        value: T = yield from reader.read(target_type)
    except (ValueError, msgpack.UnpackException, RecursionError, TypeError) as error:
        raise DecodeError(f"malformed msgpack: {type(error).__name__}: {error}"[:200]) from error
    if reader.unpacker.tell() != len(data):
        raise DecodeError("trailing bytes after the msgpack value")
    if known_runs is not None:
        known_runs.runs = reader.runs
    return value


class _SlicedDecoder:
    """A decoder that descends into `HoldsRows` and their lists and maps, and decodes other values in one step."""

    def __init__(self, data: bytes, known_runs: DecodedRuns) -> None:
        self._known_runs = known_runs
        self.runs: dict[Any, dict[bytes, _DecodedRun]] = {}
        self._data = data
        self.unpacker = msgpack.Unpacker(
            BytesIO(data),
            read_size=min(SLICE_BYTES, len(data)),
            raw=True,
            strict_map_key=False,
            max_buffer_size=len(data),
        )
        self._last_pause_offset = 0

    def read(self, target_type: Any) -> Steps[Any]:
        unpacker = self.unpacker
        offset = unpacker.tell()
        if offset - self._last_pause_offset > SLICE_BYTES:
            self._last_pause_offset = offset
            yield
        container, inner_type = _slicing_plan(target_type)
        if (
            container is None
            or offset >= len(self._data)
            or self._data[offset] not in (_ARRAY_MARKERS if container is tuple else _MAP_MARKERS)
        ):
            unpacker.skip()
            return decode(target_type, self._data[offset : unpacker.tell()])
        if container is tuple and _slicing_plan(inner_type)[0] is None:
            return (yield from self._read_rows(target_type))
        if container is tuple:
            rows = []
            for _ in range(unpacker.read_array_header()):
                rows.append((yield from self.read(inner_type)))  # noqa: PERF401 - a comprehension cannot yield
            return tuple(rows)
        values = {}
        for _ in range(unpacker.read_map_header()):
            key = unpacker.unpack()
            if container is dict:
                values[build(str, key)] = yield from self.read(inner_type)
            elif key in inner_type:
                name, hint = inner_type[key]
                values[name] = yield from self.read(hint)
            else:
                unpacker.skip()
        return values if container is dict else container(**values)

    def _read_rows(self, row_type: Any) -> Steps[tuple[Any, ...]]:
        """Read an array whose rows need no slicing themselves. Each new run is decoded as an array of its own."""
        unpacker = self.unpacker
        data = self._data
        known_runs = self._known_runs.runs.get(row_type)
        rows: list[Any] = []
        rows_left = unpacker.read_array_header()
        bounds = [unpacker.tell()]  # the start of the rows that are not decoded yet, and the end of each
        while rows_left:
            unpacker.skip()
            start, end = bounds[-1], unpacker.tell()
            run = known_runs.get(data[start:end]) if known_runs else None
            if run is not None and len(run[1]) <= rows_left and data.startswith(run[0], start):
                rows += self._decode_run(row_type, bounds)
                rows += self._cache_run(row_type, start, end, run)
                rows_left -= len(run[1])
                bounds = [start + len(run[0])]
                unpacker.read_bytes(bounds[0] - end)
                self._last_pause_offset += len(run[0]) * 7 // 8  # reusing a run takes a fraction of the time
            else:
                rows_left -= 1
                bounds.append(end)
                if rows_left and end - bounds[0] < RUN_BYTES:
                    continue
                rows += self._decode_run(row_type, bounds)
                bounds = [end]
            if bounds[0] - self._last_pause_offset > SLICE_BYTES:
                self._last_pause_offset = bounds[0]
                yield
        return tuple(rows)

    def _decode_run(self, row_type: Any, bounds: list[int]) -> tuple[Any, ...]:
        if len(bounds) == 1:
            return ()
        encoded_rows = self._data[bounds[0] : bounds[-1]]
        rows = decode(row_type, _ARRAY_32 + (len(bounds) - 1).to_bytes(4, "big") + encoded_rows)
        return self._cache_run(row_type, bounds[0], bounds[1], (encoded_rows, rows))

    def _cache_run(self, row_type: Any, start: int, first_end: int, run: _DecodedRun) -> tuple[Any, ...]:
        if start + len(run[0]) <= self._known_runs.bytes_max:
            self.runs.setdefault(row_type, {})[self._data[start:first_end]] = run
        return run[1]


@cache
def _slicing_plan(target_type: Any) -> tuple[Any, Any]:
    """Describe how to decode a type in slices.

    Return `tuple` or `dict` with the item type, a `HoldsRows` class with its fields by wire name, or (None, None).
    """
    origin = typing.get_origin(target_type)
    arguments = typing.get_args(target_type)
    if origin in (types.UnionType, typing.Union) and arguments[1:] == (type(None),):
        return _slicing_plan(arguments[0])
    if origin is tuple:
        return tuple, arguments[0]
    if origin in (Mapping, dict):
        return dict, arguments[1]
    if origin is None and isinstance(target_type, type) and issubclass(target_type, HoldsRows):
        hints = typing.get_type_hints(target_type)
        kind = typing.cast(Any, target_type)
        return target_type, {field.metadata["wire"].encode(): (field.name, hints[field.name]) for field in fields(kind)}
    return None, None
