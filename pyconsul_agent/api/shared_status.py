"""The health status that a program sets for itself, shared by all processes that keep its registration."""

from __future__ import annotations

import mmap
import struct
import zlib
from typing import Protocol, cast

from pyconsul_agent.api.health import Status, checked_status

RECORD_BYTES_MAX = 64 * 1024
"""A longer output is cut. By default Consul keeps 4 kB of it."""
_HEADER = struct.Struct("<II")
"""Length and checksum of the text. No lock is taken, so a reader may meet a record that is half written."""


class Record(Protocol):
    """Bytes that several processes see."""

    def read(self) -> bytes:
        """The last that was written, perhaps with more behind it."""

    def write(self, data: bytes) -> None:
        """In the place of what was there."""


class InheritedRecord:
    """`Record` in memory that forked children share."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, RECORD_BYTES_MAX)

    def read(self) -> bytes:
        return self._memory[:]

    def write(self, data: bytes) -> None:
        self._memory[: len(data)] = data


class SharedStatus:
    """Status and output; passing until one is set."""

    def __init__(self) -> None:
        self._record: Record = InheritedRecord()
        self._known: tuple[Status, str] = ("passing", "")
        self._is_set = False

    def move_to(self, record: Record) -> None:
        """Share it by this record from now on. A status that was set here is taken along; else the record's holds."""
        self._record = record
        if self._is_set:
            self.set(*self._known)

    def get(self) -> tuple[Status, str]:
        """The last that any process has set."""
        data = self._record.read()
        length, checksum = _HEADER.unpack_from(data.ljust(_HEADER.size, b"\0"))
        text = data[_HEADER.size : _HEADER.size + length]
        if text and zlib.crc32(text) == checksum:
            status, _, output = text.decode(errors="ignore").partition("\n")
            self._known = (cast("Status", status), output)
        return self._known

    def set(self, status: Status, output: str) -> None:
        """Raises ValueError."""
        self._known, self._is_set = (checked_status(status), output or ""), True
        text = f"{status}\n{output or ''}".encode(errors="replace")[: RECORD_BYTES_MAX - _HEADER.size]
        self._record.write(_HEADER.pack(len(text), zlib.crc32(text)) + text)
