"""The health status that a program sets for itself, shared by all processes that keep its registration."""

from __future__ import annotations

import mmap
import struct
import zlib
from typing import Protocol, cast

from pyconsul_agent.api.endpoints.health import Status, validate_status

RECORD_BYTES_MAX = 64 * 1024
"""The maximum size of a status record. Longer output is truncated; by default Consul keeps only 4 kB anyway."""
_HEADER_STRUCT = struct.Struct("<II")
"""The record header: the text's length and checksum. There is no locking, so a reader may see a partial write."""


class Record(Protocol):
    """A byte buffer shared between processes."""

    def read(self) -> bytes:
        """Return the most recently written data, possibly followed by leftover bytes."""

    def write(self, data: bytes) -> None:
        """Overwrite the start of the record with `data`."""


class InheritedRecord:
    """A `Record` stored in memory that is shared with forked children."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, RECORD_BYTES_MAX)

    def read(self) -> bytes:
        return self._memory[:]

    def write(self, data: bytes) -> None:
        self._memory[: len(data)] = data


class SharedStatus:
    """A check status and output shared between processes."""

    def __init__(self, initial: tuple[Status, str] = ("passing", "")) -> None:
        self._record: Record = InheritedRecord()
        self._last_known_status: tuple[Status, str] = initial
        self._is_set = False

    def move_to(self, record: Record) -> None:
        """Switch to another record. If this process has set a status, copy it over; otherwise adopt the record's."""
        self._record = record
        if self._is_set:
            self.set(*self._last_known_status)

    def get(self) -> tuple[Status, str]:
        """Return the status and output most recently set by any process."""
        data = self._record.read()
        length, checksum = _HEADER_STRUCT.unpack_from(data.ljust(_HEADER_STRUCT.size, b"\0"))
        text = data[_HEADER_STRUCT.size : _HEADER_STRUCT.size + length]
        if text and zlib.crc32(text) == checksum:
            status, _, output = text.decode(errors="ignore").partition("\n")
            self._last_known_status = (cast("Status", status), output)
        return self._last_known_status

    def set(self, status: Status, output: str) -> None:
        """Publish a new status and output. Raises ValueError if the status is invalid."""
        self._last_known_status = (validate_status(status), output or "")
        self._is_set = True
        text = f"{status}\n{output or ''}".encode(errors="replace")[: RECORD_BYTES_MAX - _HEADER_STRUCT.size]
        self._record.write(_HEADER_STRUCT.pack(len(text), zlib.crc32(text)) + text)
