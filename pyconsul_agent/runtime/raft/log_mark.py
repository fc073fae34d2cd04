"""A high-water mark of durable Raft state, stored next to the log. A log that ends before it has lost data.

SQLite treats the first incomplete frame of its write-ahead log as the end. That is correct after a crash, because the
last transaction was never acknowledged. But a disk that lost or corrupted more of the tail looks the same, and the
server would then act as if it had never acknowledged those entries or cast that vote. So the highest durable index,
term and vote term are written here after each transaction.

The mark is not synced when it rises. After a power failure it may lag, which can hide a loss but never reports a false
one. It is synced when it falls, before the log is truncated. Layout, big-endian: index u64, term u64, vote term u64,
CRC-32 of the candidate voted for u32, CRC-32 of all preceding bytes u32.

A second part follows, which older releases neither read nor update: an index that is known to be committed u64, and a
CRC-32 of the first part's fields and that index u32. It lets `raft.lost_writes` recognize a loss after a restart.
"""

from __future__ import annotations

import os
import struct
import zlib

from pyconsul_agent.env.durable import fsync
from pyconsul_agent.primitives.record import Record, replace

_MARK_STRUCT = struct.Struct(">QQQI")
_CRC_STRUCT = struct.Struct(">I")
SIZE = _MARK_STRUCT.size + _CRC_STRUCT.size
_COMMIT_INDEX_LAYOUT = struct.Struct(">Q")


class HighWater(Record):
    """The highest index, term and vote that have been durable."""

    index: int = 0
    term: int = 0
    vote_term: int = 0
    vote: int = 0
    """CRC-32 of the address of the candidate that received the vote."""

    def __str__(self) -> str:
        return f"index {self.index}, term {self.term}, vote in term {self.vote_term}"

    def covers(self, other: HighWater) -> bool:
        """Return whether this state includes everything in `other`."""
        # An empty server can grant a vote in term 0. That term has no leader, and the mark does not record its vote.
        if other.vote_term and self.vote_term == other.vote_term and self.vote != other.vote:
            return False  # a vote never changes within a term
        return self.index >= other.index and self.term >= other.term and self.vote_term >= other.vote_term


def high_water_at(index: int, term: int, vote_term: int, voted_for: bytes) -> HighWater:
    """Return the high-water mark for a log that ends at `index`, with this term and vote."""
    return HighWater(index, term, vote_term, zlib.crc32(voted_for))


class HighWaterFile:
    """The file that holds the mark. Its methods block, so call them on the worker thread. They raise OSError."""

    def __init__(self, path: str) -> None:
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._high_water = HighWater()
        data = os.pread(self._file, SIZE + _COMMIT_INDEX_LAYOUT.size + _CRC_STRUCT.size, 0)
        self.damaged = bool(data) and (
            len(data) < SIZE
            or zlib.crc32(data[: _MARK_STRUCT.size]) != _CRC_STRUCT.unpack_from(data, _MARK_STRUCT.size)[0]
        )
        """Whether the file was unreadable, in which case it is treated as empty."""
        self.committed = 0
        """An index that is committed and durable. A new value is written when the mark next changes."""
        if data and not self.damaged:
            self._high_water = HighWater(*_MARK_STRUCT.unpack_from(data))
            commit_bytes = data[SIZE : SIZE + _COMMIT_INDEX_LAYOUT.size]
            if data[SIZE + _COMMIT_INDEX_LAYOUT.size :] == _CRC_STRUCT.pack(
                zlib.crc32(data[: _MARK_STRUCT.size] + commit_bytes)
            ):
                (self.committed,) = _COMMIT_INDEX_LAYOUT.unpack(commit_bytes)

    @property
    def reached(self) -> HighWater:
        """The mark that was last written."""
        return self._high_water

    def raise_to(self, high_water: HighWater) -> None:
        """Raise the mark to newly durable values. Values below the current mark are ignored."""
        old_high_water = self._high_water
        vote = high_water if high_water.vote_term > old_high_water.vote_term else old_high_water
        new_high_water = HighWater(
            max(high_water.index, old_high_water.index),
            max(high_water.term, old_high_water.term),
            vote.vote_term,
            vote.vote,
        )
        if new_high_water != old_high_water:
            self._write(new_high_water)

    def lower_to(self, index: int) -> None:
        """Durably lower the mark, before the log is truncated after `index`."""
        self.committed = min(self.committed, index)
        if index < self._high_water.index:
            self._write(replace(self._high_water, index=index))
            fsync(self._file)

    def close(self) -> None:
        """Release the descriptor. Idempotent."""
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def _write(self, high_water: HighWater) -> None:
        fields = _MARK_STRUCT.pack(high_water.index, high_water.term, high_water.vote_term, high_water.vote)
        commit_bytes = _COMMIT_INDEX_LAYOUT.pack(self.committed)
        data = (
            fields
            + _CRC_STRUCT.pack(zlib.crc32(fields))
            + commit_bytes
            + _CRC_STRUCT.pack(zlib.crc32(fields + commit_bytes))
        )
        if os.pwrite(self._file, data, 0) != len(data):
            raise OSError("short write")
        self._high_water = high_water
