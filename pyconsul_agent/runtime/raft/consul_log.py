"""Reads the Raft log of a stopped Consul server, from BoltDB or from its write-ahead log. Everything here blocks."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO, Literal

from msgpack import Timestamp

from pyconsul_agent.errors import DecodeError, StorageError
from pyconsul_agent.raft.types import HardState
from pyconsul_agent.record import replace
from pyconsul_agent.runtime.raft.consul_marker import WAL_DIRECTORY
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.raft import LogEntry, SnapshotMeta
from pyconsul_agent.wire import msgpack, raft_wal
from pyconsul_agent.wire.bolt import BoltFile, ReadAt
from pyconsul_agent.wire.entry_mark import from_consul

WAL_META_FILE = "wal-meta.db"
NUMBER_BYTES = 8
NUMBER_MAX = 2**63 - 1
"""The highest index or term that SQLite can store."""
ENTRY_TYPE_MAX = 255


class ConsulLog:
    """An open log, which Consul cannot open in the meantime. All methods raise StorageError or OSError."""

    def __init__(self, path: str, bolt_file: BinaryIO) -> None:
        self.path = path
        self._file = bolt_file
        self._is_wal = _is_wal(path)
        with _damage_errors(bolt_file.name):
            self._bolt = BoltFile(_reader(bolt_file))

    def hard_state(self) -> HardState:
        """Return the server's term and vote."""
        byte_order: Literal["little", "big"] = "little" if self._is_wal else "big"
        with _damage_errors(self._file.name):
            values = dict(self._bolt.items(b"stable" if self._is_wal else b"conf"))
            term, vote_term = (_number(values.get(key), byte_order) for key in (b"CurrentTerm", b"LastVoteTerm"))
        return HardState(term=term, vote_term=vote_term, voted_for=values.get(b"LastVoteCand", b""))

    def entries_after(self, snapshot: SnapshotMeta | None) -> Iterator[LogEntry]:
        """Yield the entries that continue the snapshot, without a gap.

        Earlier entries are left out. With BoltDB, Consul keeps them when it installs or restores a snapshot, although
        they may end long before it, or belong to a leader that was deposed.
        """
        index, term = (snapshot.index, snapshot.term) if snapshot else (0, 0)
        snapshot_index = index
        for entry in self._wal_entries(index + 1) if self._is_wal else self._bolt_entries(index + 1):
            if entry.term < term and index == snapshot_index:
                continue  # the snapshot of a later leader has superseded it
            if entry.index != index + 1:
                raise StorageError(f"{self.path} has a gap: entries {index + 1} to {entry.index - 1} are missing")
            if not term <= entry.term <= NUMBER_MAX or not 0 <= entry.type <= ENTRY_TYPE_MAX:
                raise StorageError(f"{self.path} cannot be read: entry {entry.index} is damaged")
            index, term = entry.index, entry.term
            with _damage_errors(self.path):
                marked_entry = from_consul(entry)
            yield marked_entry

    def refuse_if_awaited(self) -> None:
        """Raise StorageError if another process has the log open, where the system can tell.

        A Consul that starts during a conversion opens the file, and waits for our lock. It would then run on the kept
        original, whatever has replaced that file's name. Linux grants a write lease only to a file's sole user.
        """
        if (set_lease := getattr(fcntl, "F_SETLEASE", None)) is None:
            return
        try:
            fcntl.fcntl(self._file, set_lease, fcntl.F_WRLCK)
        except OSError as error:
            if error.errno == errno.EAGAIN:
                raise _in_use(self._file.name) from None
            return  # the file system has no leases, or the file belongs to another user
        fcntl.fcntl(self._file, set_lease, fcntl.F_UNLCK)

    def _bolt_entries(self, first_index: int) -> Iterator[LogEntry]:
        with _damage_errors(self.path):
            for key, value in self._bolt.items(b"logs", first_index.to_bytes(NUMBER_BYTES, "big")):
                yield _decode_bolt_entry(_number(key, "big"), value)

    def _wal_entries(self, first_index: int) -> Iterator[LogEntry]:
        with _damage_errors(self._file.name):
            metadata = dict(self._bolt.items(b"wal-meta")).get(b"m")
            segments = [] if metadata is None else raft_wal.decode_segments(metadata)
        for segment in segments:
            path = os.path.join(self.path, segment.file_name)
            if segment.max_index is None and not os.path.exists(path):
                # Consul creates the file after it has listed it, so a crash could explain this. But so could a
                # deletion, and the entries that are lost then would go unnoticed.
                raise StorageError(f"{path} is missing: if Consul has crashed, start it once, and stop it again")
            if segment.max_index is None or segment.max_index >= first_index:
                with open(path, "rb") as file, _damage_errors(path):
                    yield from raft_wal.read_entries(_reader(file), segment, first_index)


@contextmanager
def open_consul_log(path: str) -> Iterator[ConsulLog]:
    """Open and lock `raft.db` or the directory `wal`. Raises StorageError or OSError."""
    bolt_path = os.path.join(path, WAL_META_FILE) if _is_wal(path) else path
    with open(bolt_path, "rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise _in_use(bolt_path) from None
        yield ConsulLog(path, file)


def _is_wal(path: str) -> bool:
    return os.path.basename(path) == WAL_DIRECTORY


def _in_use(path: str) -> StorageError:
    return StorageError(f"{path} is in use: stop Consul, and keep it from being started again")


def _reader(file: BinaryIO) -> ReadAt:
    descriptor = file.fileno()
    size_bytes = os.fstat(descriptor).st_size
    return lambda offset, size: os.pread(descriptor, size, offset) if offset < size_bytes else b""


@contextmanager
def _damage_errors(path: str) -> Iterator[None]:
    try:
        yield
    except DecodeError as error:
        raise StorageError(f"{path} cannot be read: {error}") from error


def _number(data: bytes | None, byte_order: Literal["little", "big"]) -> int:
    if data is None:
        return 0
    number = int.from_bytes(data, byte_order)
    if len(data) != NUMBER_BYTES or number > NUMBER_MAX:
        raise DecodeError("an index or a term is damaged")
    return number


def _decode_bolt_entry(index: int, value: bytes) -> LogEntry:
    try:
        fields = msgpack.unpack(value)
        if not isinstance(fields, dict) or not fields.keys() >= {b"Index", b"Term", b"Type", b"Data"}:
            raise DecodeError("it lacks a field")
        # raft-boltdb 2.3 and later can write the time in msgpack's own format.
        time = fields.pop(b"AppendedAt") if isinstance(fields.get(b"AppendedAt"), Timestamp) else None
        entry = msgpack.build(LogEntry, fields)
    except DecodeError as error:
        raise DecodeError(f"entry {index} is damaged: {error}") from None
    if entry.index != index:
        raise DecodeError(f"entry {entry.index} is in the place of entry {index}")
    return entry if time is None else replace(entry, appended_at=GoTime(time.seconds, time.nanoseconds))
