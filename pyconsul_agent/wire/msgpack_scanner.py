"""Finds where a msgpack value ends in a stream that has no length prefixes, before anything is built from it.

Announced lengths are checked against limits, but no memory is allocated for them. A value is handed to the real decoder
once it is complete, so allocations are bounded by the bytes actually received. The scan resumes where it stopped:
feeding a message byte by byte costs no more than feeding it all at once.
"""

from __future__ import annotations

import msgpack

from pyconsul_agent.errors import DecodeError

DEPTH_MAX = 32
"""The maximum nesting depth. Short, complete values are scanned by the msgpack library instead, whose limit is 1024."""
SHORT_BYTES_MAX = 64 * 1024
ITEMS_MAX = 1 << 20
"""The maximum number of values in one message, including nested values.

A batch of 64 log entries has about a thousand.
"""

_FIXED_SIZES: dict[int, int] = {0xC0: 1, 0xC2: 1, 0xC3: 1, 0xCA: 5, 0xCB: 9, 0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9}
_FIXED_SIZES |= {0xD0: 2, 0xD1: 3, 0xD2: 5, 0xD3: 9, 0xD4: 3, 0xD5: 4, 0xD6: 6, 0xD7: 10, 0xD8: 18}
_FIXED_SIZES |= dict.fromkeys((*range(128), *range(224, 256)), 1) | {
    lead: 1 + (lead & 0x1F) for lead in range(0xA0, 0xC0)
}
_SCALAR_SIZES = tuple(_FIXED_SIZES.get(lead, 0) for lead in range(256))
"""The encoded size of a value, indexed by its first byte, or 0 if that byte does not determine the size."""
_CHILD_COUNTS = tuple(2 * (lead & 0x0F) if lead < 0x90 else lead & 0x0F for lead in range(0x80, 0xA0))
"""The number of child values in a short map or array, indexed by its first byte starting at 0x80."""
# lead byte -> (bytes of the length field, further bytes that are not in the length)
_LENGTH_PREFIXED_FORMATS: dict[int, tuple[int, int]] = {
    0xC4: (1, 0),
    0xC5: (2, 0),
    0xC6: (4, 0),
    0xC7: (1, 1),
    0xC8: (2, 1),
}
_LENGTH_PREFIXED_FORMATS |= {0xC9: (4, 1), 0xD9: (1, 0), 0xDA: (2, 0), 0xDB: (4, 0)}
# lead byte -> (bytes of the count field, values per count)
_CONTAINER_FORMATS: dict[int, tuple[int, int]] = {0xDC: (2, 1), 0xDD: (4, 1), 0xDE: (2, 2), 0xDF: (4, 2)}


class ValueScanner:
    """Scans one msgpack value at a time. `end(buffer)` returns its end offset, or None if it is incomplete."""

    def __init__(self, bytes_max: int, *, items_max: int = ITEMS_MAX) -> None:
        self._bytes_max = bytes_max
        self._items_max = items_max
        self._short_value_max = min(SHORT_BYTES_MAX, bytes_max, items_max)
        self._unpacker: msgpack.Unpacker | None = None
        self.begin(0)

    def begin(self, position: int) -> None:
        """Start scanning a new value at `position` in the buffer."""
        self._start = position
        self._position = position
        self._pending = [1]
        self._items = 0

    def end(self, buffer: bytearray | bytes) -> int | None:
        """Return the end of the value, or None if it is incomplete.

        Raises DecodeError if it is invalid or over a limit.
        """
        if self._position == self._start < len(buffer) and (end := self._short_value_end(buffer)):
            self._pending = []
            self._position = end
            return end
        return self._scan(buffer)

    def _short_value_end(self, buffer: bytearray | bytes) -> int:
        """Return the end of a complete value that is too short to exceed the size limits, or 0 for any other value."""
        unpacker, self._unpacker = self._unpacker or msgpack.Unpacker(read_size=1024), None
        head_bytes = buffer[self._start : self._start + self._short_value_max]
        start_offset = unpacker.tell()
        try:
            unpacker.feed(head_bytes)
            unpacker.skip()
        except ValueError, msgpack.UnpackException:
            return 0
        size: int = unpacker.tell() - start_offset
        unpacker.read_bytes(len(head_bytes) - size)
        self._unpacker = unpacker
        return self._start + size

    def _scan(self, buffer: bytearray | bytes) -> int | None:
        pending = self._pending
        position = self._position
        items = self._items
        available_bytes = len(buffer)
        limit = self._start + self._bytes_max
        items_max = self._items_max
        stop_offset = min(available_bytes, limit)
        scalar_sizes = _SCALAR_SIZES
        items_left = pending[-1] if pending else 0
        while True:
            while not items_left:
                if len(pending) <= 1:
                    self._pending = []
                    self._position = position
                    self._items = items
                    return position
                pending.pop()
                items_left = pending[-1]
            if items + items_left <= items_max:
                # Runs of scalars make up most of the input, so this loop does the minimum for each.
                size = 0
                run = items_left
                while items_left and position < stop_offset:
                    size = scalar_sizes[buffer[position]]
                    if not size:
                        break
                    position += size
                    items_left -= 1
                if items_left < run and position > stop_offset:
                    # The last value is truncated, which the code below handles.
                    position -= size
                    items_left += 1
                items += run - items_left
                if not items_left:
                    continue
            if position >= available_bytes:
                break
            lead = buffer[position]
            size = scalar_sizes[lead]
            child_count = 0
            if not size:
                if lead < 0xA0:
                    size = 1
                    child_count = _CHILD_COUNTS[lead - 0x80]
                else:
                    header = _read_long_header(buffer, position, available_bytes)
                    if header is None:
                        break
                    size, child_count = header
            if position + size > limit:
                raise DecodeError(f"message exceeds {self._bytes_max} bytes", offset=position)
            if position + size > available_bytes:
                break
            position += size
            items += 1
            items_left -= 1
            # Declared children count immediately, since each needs at least one more byte.
            if items + child_count > items_max:
                raise DecodeError(f"message has more than {items_max} values", offset=position)
            if child_count:
                if len(pending) > DEPTH_MAX:
                    raise DecodeError(f"message nested deeper than {DEPTH_MAX}", offset=position)
                pending[-1] = items_left
                pending.append(child_count)
                items_left = child_count
        pending[-1] = items_left
        self._position = position
        self._items = items
        return None


def _read_long_header(buffer: bytearray | bytes, position: int, available_bytes: int) -> tuple[int, int] | None:
    """Return (size without children, child count) of a value, or None if its header is incomplete."""
    lead = buffer[position]
    if lead == 0xDA and position + 3 <= available_bytes:  # by far the most common case: log entry data
        return 3 + (buffer[position + 1] << 8 | buffer[position + 2]), 0
    width, extra = _LENGTH_PREFIXED_FORMATS.get(lead) or _CONTAINER_FORMATS.get(lead) or (0, 0)
    if not width:
        raise DecodeError(f"not msgpack: byte {lead:#04x}", offset=position)
    head = 1 + width
    if position + head > available_bytes:
        return None
    number = int.from_bytes(buffer[position + 1 : position + head], "big")
    if lead in _CONTAINER_FORMATS:
        return head, number * extra
    return head + extra + number, 0
