"""In-memory Raft storage for embedded agents and the simulator. Only completed commits survive a crash.

`RaftDisk` is the medium and outlives the process; `MemoryRaftStorage` is one process's view of it. Delays come from the
environment's `blocking`. An injected fault makes the nth next operation fail without storing anything.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence

from pyconsul_agent.env.base import Worker
from pyconsul_agent.errors import StorageDamaged, StorageError
from pyconsul_agent.primitives.record import MutableRecord, Record, field, replace
from pyconsul_agent.raft.types import HardState, InitialState, LogReader
from pyconsul_agent.runtime.raft.log_copy import LogCopy, describe
from pyconsul_agent.structs.raft import DAMAGED_PREFIX, Configuration, EntryType, LogEntry, LogState, SnapshotMeta
from pyconsul_agent.wire.raft import decode_configuration, decode_peers

CHUNK_BYTES = 64 * 1024
SNAPSHOTS_RETAINED = 2


class RaftDisk(MutableRecord):
    """The durable contents of a simulated disk."""

    hard_state: HardState = HardState()
    log: dict[int, LogEntry] = field(default_factory=dict)
    snapshots: dict[str, tuple[SnapshotMeta, bytes]] = field(default_factory=dict)
    """Snapshots by name, oldest first."""
    restored: tuple[int, str] | None = None
    """(index, name) of a snapshot that may still be reverted."""
    commits: int = 0
    fail_in: int | None = None
    """The number of operations until the disk fails. After that, every operation fails until `repair`."""
    is_damaged: bool = False
    """Whether the next `load` finds the content corrupt."""
    damaged_from: int = 0
    """If the content is corrupt, the first entry that is unreadable. With 0, the snapshots are unreadable too."""
    committed: int = 0
    set_aside: dict[str, RaftDisk] = field(default_factory=dict)
    """The contents that were set aside, by directory name."""

    def repair(self) -> None:
        """Clear the injected failure, keeping the contents."""
        self.fail_in = None

    def touch(self) -> None:
        """Count an operation, and raise StorageError if an injected failure is due."""
        if self.fail_in is not None:
            if self.fail_in <= 0:
                raise StorageError("raft storage: commit: simulated input/output error")
            self.fail_in -= 1


class MemoryRaftStorage:
    """An implementation of `runtime.raft.storage.RaftStorage` that is backed by a `RaftDisk`."""

    def __init__(self, disk: RaftDisk, *, blocking: Worker, wall_ns: Callable[[], int] | None = None) -> None:
        """Open the disk. With `wall_ns`, snapshot names end in a timestamp, as they do on a real disk."""
        self._wall_ns = wall_ns
        self.detached_reason: str | None = None
        self._disk = disk
        self._blocking = blocking
        self._closed = False

    @property
    def reader(self) -> LogReader:
        """The reader for committed log entries."""
        return _Reader(self._disk)

    async def load(self) -> InitialState:
        """Open the simulated disk, and return its stored state. Raises StorageDamaged if it is corrupt."""
        return await self._blocking(self._load)

    async def set_aside(self, prefix: str = DAMAGED_PREFIX) -> str:
        """Move the log and its snapshots away, so that the next `load` finds an empty log marked as lost."""
        name = f"{prefix}{len(self._disk.set_aside) + 1}"

        def work() -> None:
            disk = self._disk
            disk.touch()
            disk.set_aside[name] = replace(disk, set_aside={})
            disk.committed = disk.damaged_from = 0
            disk.hard_state = HardState(term=max(disk.hard_state.term, 1), log_state=LogState.LOST)
            disk.log = {}
            disk.snapshots = {}
            disk.restored = None
            disk.is_damaged = False

        await self._blocking(work)
        return name

    async def read_intact_log(self) -> LogCopy:
        """Return the good prefix of the log, which may be damaged."""
        return await self._blocking(lambda: _intact_log_prefix("raft", self._disk))

    async def damaged_copies(self) -> list[LogCopy]:
        """Return the good prefix of each damaged log that was set aside."""
        disks = self._disk.set_aside.items()
        return await self._blocking(
            lambda: [_intact_log_prefix(name, disk) for name, disk in disks if name.startswith(DAMAGED_PREFIX)]
        )

    def note_committed(self, index: int) -> None:
        """Remember that `index` is committed."""
        self._disk.committed = max(self._disk.committed, index)

    async def commit(
        self,
        *,
        hard_state: HardState | None = None,
        truncate_from: int | None = None,
        entries: Sequence[LogEntry] = (),
        compact_to: int | None = None,
        clear_log: bool = False,
        restored: SnapshotMeta | None = None,
        settled: bool = False,
    ) -> None:
        """Store the hard state and log changes atomically. See `RaftStorage.commit` for the parameters."""

        def work() -> None:
            if self._closed:
                raise StorageError("raft storage: closed")
            disk = self._disk
            disk.touch()
            log = disk.log
            restore_marker = disk.restored
            if clear_log:
                log = {}
            if restored is not None:
                restore_marker = (restored.index, restored.id)
                log = {index: entry for index, entry in log.items() if index < restored.index}
            if settled and restore_marker is not None:
                low = restore_marker[0]
                log = {index: entry for index, entry in log.items() if index > low}
            if settled or clear_log:
                restore_marker = None
            if truncate_from is not None:
                log = {index: entry for index, entry in log.items() if index < truncate_from}
            new_entries: dict[int, LogEntry] = {}
            for entry in entries:
                if entry.index in log or entry.index in new_entries:
                    raise StorageError(f"raft storage: commit: entry {entry.index} already exists")
                new_entries[entry.index] = entry
            log.update(new_entries)  # usually in place, to avoid copying a long log; nothing can fail after this point
            if compact_to is not None:
                log = {index: entry for index, entry in log.items() if index > compact_to}
            if clear_log or restored is not None:
                disk.committed = 0
            disk.log = log
            disk.restored = restore_marker
            disk.hard_state = hard_state or disk.hard_state
            disk.commits += 1

        await self._blocking(work)

    async def revert(self) -> InitialState:
        """Discard the restored snapshot and all later entries, and return the state from before the restore."""

        def work() -> InitialState:
            disk = self._disk
            if disk.restored is not None:
                disk.touch()
                disk.snapshots = {
                    name: snapshot for name, snapshot in disk.snapshots.items() if name != disk.restored[1]
                }
            return self._load()

        return await self._blocking(work)

    async def create_snapshot(self, meta: SnapshotMeta, chunks: Callable[[], Iterable[bytes]]) -> SnapshotMeta:
        """Store a snapshot, and return its metadata with the ID and size filled in."""
        sink = self.receive_snapshot(meta)

        def work() -> SnapshotMeta:
            for chunk in chunks():
                sink.data += chunk
            return sink.publish_now()

        return await self._blocking(work)

    async def has_snapshot(self, snapshot_id: str) -> bool:
        """Return whether a stored snapshot still exists, without verifying it."""
        return snapshot_id in self._disk.snapshots

    async def amend_snapshot(self, meta: SnapshotMeta) -> None:
        """Replace the metadata of the stored snapshot `meta.id`."""

        def work() -> None:
            self._disk.touch()
            self._disk.snapshots[meta.id] = meta, self._disk.snapshots[meta.id][1]

        await self._blocking(work)

    def receive_snapshot(self, meta: SnapshotMeta) -> MemorySink:
        """Return a sink for a snapshot that arrives in chunks."""
        number = len(self._disk.snapshots) if self._wall_ns is None else self._wall_ns() // 1_000_000
        while (name := f"{meta.term}-{meta.index}-{number}") in self._disk.snapshots:
            number += 1
        return MemorySink(self._disk, replace(meta, id=name), self._blocking)

    async def open_snapshot(self, snapshot_id: str) -> MemorySource:
        """Open a stored snapshot, or the newest one if `snapshot_id` is empty."""
        name = snapshot_id or next(reversed(self._disk.snapshots), "")
        if name not in self._disk.snapshots:
            raise StorageError(f"raft snapshots: {name or 'any'} does not exist")
        return MemorySource(*self._disk.snapshots[name])

    async def check_location(self) -> None:
        """Do nothing, because this log has no path."""

    async def release_space(self) -> None:
        """Do nothing, because deleted entries take no space here."""

    async def close(self) -> None:
        """Close the storage. The simulated disk keeps its contents."""
        self._closed = True

    def _load(self) -> InitialState:
        disk = self._disk
        disk.touch()
        if disk.is_damaged:
            raise StorageDamaged("raft storage: simulated damage")
        snapshot = max((meta for meta, _ in disk.snapshots.values()), key=lambda m: (m.term, m.index), default=None)
        is_unproven = self._is_revertible(snapshot)
        log = {i: entry for i, entry in disk.log.items() if not is_unproven or (snapshot and i > snapshot.index)}
        last_index = max(log, default=0)
        if snapshot is not None and disk.log and not is_unproven:
            local_entry = disk.log.get(snapshot.index)
            if last_index < snapshot.index or (local_entry is not None and local_entry.term != snapshot.term):
                disk.log = log = {}
                last_index = 0
        if not log:
            return InitialState(hard_state=disk.hard_state, snapshot=snapshot, unproven=is_unproven)
        first_index = min(log)
        if len(log) != last_index - first_index + 1 or first_index > (snapshot.index if snapshot else 0) + 1:
            raise StorageError("raft storage: the log has a hole")
        return InitialState(
            hard_state=disk.hard_state,
            snapshot=snapshot,
            first_index=first_index,
            last_index=last_index,
            last_term=disk.log[last_index].term,
            configurations=tuple(
                (index, _decode_configuration(disk.log[index]))
                for index in sorted(log)
                if disk.log[index].type
                in (EntryType.CONFIGURATION, EntryType.ADD_PEER_DEPRECATED, EntryType.REMOVE_PEER_DEPRECATED)
            ),
            unproven=is_unproven,
            committed=disk.committed,
        )

    def _is_revertible(self, snapshot: SnapshotMeta | None) -> bool:
        disk = self._disk
        if disk.restored is None:
            return False
        index, name = disk.restored
        if snapshot is not None and snapshot.id == name:
            return True
        if snapshot is not None and snapshot.index > index:
            disk.log = {}
        else:
            disk.log = {i: entry for i, entry in disk.log.items() if i < index}
        disk.restored = None
        return False


def _intact_log_prefix(name: str, disk: RaftDisk) -> LogCopy:
    end = disk.damaged_from if disk.is_damaged else math.inf
    readable_snapshots = disk.snapshots.values() if end else ()
    snapshot, state = max(readable_snapshots, key=lambda stored: (stored[0].term, stored[0].index), default=(None, b""))
    entries: list[LogEntry] = []
    index = snapshot.index + 1 if snapshot else 1
    while index < end and index in disk.log:
        entries.append(disk.log[index])
        index += 1
    highest_index = max([*disk.log, *(meta.index for meta, _ in disk.snapshots.values())], default=0)
    return describe(
        name, snapshot, lambda: [state], lambda: entries, reached=highest_index, log_id=disk.hard_state.log_id
    )


class _Reader(Record):
    disk: RaftDisk

    def term(self, index: int) -> int | None:
        entry = self.disk.log.get(index)
        return None if entry is None else entry.term

    def entries(self, low: int, high: int, bytes_max: int) -> list[LogEntry]:
        result: list[LogEntry] = []
        size = 0
        for index in range(low, high + 1):
            entry = self.disk.log.get(index)
            if entry is None:
                break
            size += len(entry.data or b"") + len(entry.extensions or b"")
            if result and size > bytes_max:
                break
            result.append(entry)
        return result


class MemorySink:
    """An in-memory `SnapshotSink`. A crash before `publish` leaves nothing behind."""

    def __init__(self, disk: RaftDisk, meta: SnapshotMeta, blocking: Worker) -> None:
        self._disk = disk
        self._meta = meta
        self._blocking = blocking
        self.data = bytearray()

    @property
    def meta(self) -> SnapshotMeta:
        """The snapshot's metadata. The size is valid only after `finish`."""
        return self._meta

    async def write(self, data: bytes) -> None:
        """Append data to the snapshot."""
        self.data += data

    async def finish(self) -> SnapshotMeta:
        """Complete the snapshot without publishing it, and return its metadata."""

        def work() -> SnapshotMeta:
            self._disk.touch()
            self._meta = replace(self._meta, size=len(self.data))
            return self._meta

        return await self._blocking(work)

    def chunks(self) -> Iterable[bytes]:
        """Read the written data back in chunks."""
        return _split_into_chunks(bytes(self.data))

    async def publish(self) -> None:
        """Make the snapshot visible, and delete old snapshots."""
        await self._blocking(self.publish_now)

    def publish_now(self) -> SnapshotMeta:
        """Store the snapshot under its name, and delete old snapshots."""
        self._disk.touch()
        self._meta = replace(self._meta, size=len(self.data))
        snapshots = {**self._disk.snapshots, self._meta.id: (self._meta, bytes(self.data))}
        retained_names = sorted(snapshots, key=lambda name: (snapshots[name][0].term, snapshots[name][0].index, name))[
            -SNAPSHOTS_RETAINED:
        ]
        self._disk.snapshots = {name: snapshots[name] for name in retained_names}
        return self._meta

    async def abort(self) -> None:
        """Discard the snapshot, unless it has been published."""


class MemorySource:
    """An in-memory `SnapshotSource`."""

    def __init__(self, meta: SnapshotMeta, data: bytes) -> None:
        self._meta = meta
        self._data = data
        self._position = 0

    @property
    def meta(self) -> SnapshotMeta:
        """The snapshot's metadata."""
        return self._meta

    async def read(self, count: int) -> bytes:
        """Read up to `count` bytes. Returns empty bytes at the end of the snapshot."""
        chunk = self._data[self._position : self._position + count]
        self._position += len(chunk)
        return chunk

    def chunks(self) -> Iterable[bytes]:
        """Read the whole snapshot in chunks."""
        return _split_into_chunks(self._data)

    async def release_space(self) -> None:
        """Do nothing, because deleted entries take no space here."""

    async def close(self) -> None:
        """Close the snapshot."""


def _split_into_chunks(data: bytes) -> Iterable[bytes]:
    return (data[offset : offset + CHUNK_BYTES] for offset in range(0, len(data), CHUNK_BYTES))


def _decode_configuration(entry: LogEntry) -> Configuration:
    decode = decode_configuration if entry.type == EntryType.CONFIGURATION else decode_peers
    return decode(entry.data or b"")
