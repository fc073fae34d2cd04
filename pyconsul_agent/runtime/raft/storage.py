"""Durable Raft storage: the log, term and vote in one SQLite file, and snapshots as files next to it.

Each Ready is one transaction, so hard state, truncation, entries and compaction become durable atomically (WAL with
synchronous=FULL: a commit returns after fsync). Writes run sequentially on a worker thread. Old entries are read
through a second connection on the event loop's thread, which takes tens of microseconds.

Any file or disk error is a fatal StorageError. After a failed fsync it is unknown what is durable, so nothing is
retried. A detached log (see `log_location`) is not fatal, because the process may then have the only copy of the data:
commits wait, as they do on a hung disk. This package contains no consensus logic.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Protocol, TypeVar

from pyconsul_agent.env.base import Worker
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.timeouts import sleep
from pyconsul_agent.errors import DecodeError, StorageDamaged, StorageError
from pyconsul_agent.raft.types import HardState, InitialState, LogReader
from pyconsul_agent.record import replace
from pyconsul_agent.runtime.raft import set_aside
from pyconsul_agent.runtime.raft.hard_state_rows import STANDING_TABLE, read_hard_state, write_hard_state
from pyconsul_agent.runtime.raft.log_file import (
    COLUMNS,
    ROWS_PER_STATEMENT,
    SqliteLogReader,
    connect,
    insert,
    is_intact,
    row_to_entry,
    storage_errors,
    transaction,
)
from pyconsul_agent.runtime.raft.log_location import LogLocation
from pyconsul_agent.runtime.raft.log_mark import HighWater, HighWaterFile, high_water_at
from pyconsul_agent.runtime.raft.snapshot_files import SnapshotFiles, SnapshotSink, SnapshotSource, sync_directory
from pyconsul_agent.structs.raft import DAMAGED_PREFIX, Configuration, EntryType, LogEntry, LogState, SnapshotMeta
from pyconsul_agent.wire.raft import decode_configuration, decode_peers

if TYPE_CHECKING:
    from pyconsul_agent.runtime.raft.log_copy import LogCopy

T = TypeVar("T")

SCHEMA_VERSION = 1
LOG_FILE = "log.sqlite"
HIGH_WATER_FILE = "reached"
RAFT_FILES = (f"{LOG_FILE}-wal", f"{LOG_FILE}-shm", LOG_FILE, HIGH_WATER_FILE, "snapshots")
CONSUL_LOG_NAMES = ("raft.db", "wal")
DETACHED_POLL_S = 1.0


class RaftStorage(Protocol):
    """The Raft driver's interface to durable storage. Every method raises StorageError if the medium fails."""

    @property
    def reader(self) -> LogReader:
        """The reader for entries that `commit` has stored."""

    @property
    def detached_reason(self) -> str | None:
        """Why a restart would not open this log, as of the last check, or None. No commit returns while it is set."""

    async def check_location(self) -> None:
        """Update `detached_reason`. Every commit does this too."""

    async def load(self) -> InitialState:
        """Open and verify the storage, and return its state. Raises StorageDamaged if `set_aside` would help.

        This must be called before any other method.
        """

    async def set_aside(self, prefix: str = DAMAGED_PREFIX) -> str:
        """Make the next `load` move the log and its snapshots away, and return their new location.

        That `load` finds an empty log in the state LOST. `prefix` starts the name of the new directory.
        """

    async def read_intact_log(self) -> LogCopy:
        """Return the good prefix of the log, which may be damaged. This does not need `load`."""

    async def damaged_copies(self) -> list[LogCopy]:
        """Return the good prefix of each damaged log that was set aside. This does not need `load`."""

    def note_committed(self, index: int) -> None:
        """Remember with the next commit that `index` is committed. A crash may lose this."""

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
        """Durably run one transaction: delete all entries or those >= `truncate_from`, append, delete <= `compact_to`.

        `restored` names a snapshot that is about to be published and may still be reverted. The entries before its
        index are kept for `revert`, until `settled` or `clear_log` deletes them.
        """

    async def revert(self) -> InitialState:
        """Durably discard the restored snapshot and all later entries, and return the state from before it."""

    async def create_snapshot(self, meta: SnapshotMeta, chunks: Callable[[], Iterable[bytes]]) -> SnapshotMeta:
        """Durably store a snapshot, and return `meta` with its ID and size. `chunks` runs on the worker thread."""

    async def has_snapshot(self, snapshot_id: str) -> bool:
        """Return whether a stored snapshot still exists, without verifying it."""

    async def amend_snapshot(self, meta: SnapshotMeta) -> None:
        """Durably replace the metadata of the stored snapshot `meta.id`."""

    def receive_snapshot(self, meta: SnapshotMeta) -> SnapshotSink:
        """Return a sink for a snapshot that arrives in chunks. The snapshot is invisible until it is published."""

    async def open_snapshot(self, snapshot_id: str) -> SnapshotSource:
        """Open a stored snapshot, or the newest if the ID is empty. Raises StorageError if it is missing or damaged."""

    async def release_space(self) -> None:
        """Return the space of deleted entries to the file system. Commits continue in the meantime."""

    async def close(self) -> None:
        """Close the storage and release its resources. Idempotent."""


_SCHEMA = """
CREATE TABLE log (
    idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, type INTEGER NOT NULL, data BLOB, extensions BLOB,
    appended BLOB NOT NULL, crc INTEGER NOT NULL
);
CREATE TABLE hard_state (
    one INTEGER PRIMARY KEY CHECK (one = 1), term INTEGER NOT NULL, vote_term INTEGER NOT NULL, voted_for BLOB NOT NULL
);
"""
_RESTORED_TABLE = """
CREATE TABLE IF NOT EXISTS restored (
    one INTEGER PRIMARY KEY CHECK (one = 1), idx INTEGER NOT NULL, snapshot TEXT NOT NULL
)
"""
"""Marks a snapshot that may still be reverted. Entries before `idx` are kept for that (raft.snapshotting)."""
_CONFIGURATION_TYPES = (EntryType.CONFIGURATION, EntryType.ADD_PEER_DEPRECATED, EntryType.REMOVE_PEER_DEPRECATED)


class SqliteRaftStorage:
    """The SQLite implementation of `RaftStorage`, which keeps its files in `directory` (`<data>/raft`)."""

    def __init__(
        self,
        directory: str,
        *,
        blocking: Worker,
        wall_ns: Callable[[], int],
        log: Log,
        snapshot_blocking: Worker | None = None,
    ) -> None:
        """Set up the storage. Pass `snapshot_blocking`, so that commits need not wait seconds for a snapshot write."""
        self._directory = directory
        self._path = os.path.join(directory, LOG_FILE)
        self._commit = f"commit to {self._path}"
        self._blocking = blocking
        self._log = log
        self._wall_ns = wall_ns
        self._snapshots = SnapshotFiles(
            os.path.join(directory, "snapshots"), blocking=snapshot_blocking or blocking, wall_ns=wall_ns, log=log
        )
        self._writer: sqlite3.Connection | None = None
        self._reader: SqliteLogReader | None = None
        self._high_water_file: HighWaterFile | None = None
        self._location: LogLocation | None = None
        self.detached_reason: str | None = None
        self._write_lock = asyncio.Lock()
        self._failure: str | None = None
        """The error of the first failed commit or revert. All later ones are refused."""

    @property
    def reader(self) -> LogReader:
        """The reader for entries that `commit` has stored."""
        assert self._reader is not None, "load() comes first"
        return self._reader

    async def load(self) -> InitialState:
        """Open and verify the storage, and return its state. Raises StorageDamaged if `set_aside` would help."""
        async with self._write_lock:
            state = await self._blocking(self._open)
        self._reader = await self._blocking(lambda: SqliteLogReader(self._path))
        snapshot = state.snapshot
        self._log.info(
            "raft storage opened",
            term=state.hard_state.term,
            first_index=state.first_index,
            last_index=state.last_index,
            snapshot_index=snapshot.index if snapshot else 0,
            snapshot_id=snapshot.id if snapshot else "",
        )
        return state

    async def set_aside(self, prefix: str = DAMAGED_PREFIX) -> str:
        """Make the next `load` move the log and its snapshots away, and return their new location."""

        def work() -> str:
            with storage_errors(f"set aside {self._path}"):
                # A term above 0 also prevents the server from bootstrapping a cluster.
                term = max(self._high_water_file.reached.term if self._high_water_file else 0, 1)
                return os.path.join(self._directory, set_aside.begin_move(self._directory, term, prefix).directory)

        async with self._write_lock:
            return await self._blocking(work)

    async def read_intact_log(self) -> LogCopy:
        """Return the good prefix of the log, which may be damaged."""
        async with self._write_lock:
            return await self._blocking(lambda: self._intact_log_prefix(self._directory))

    async def damaged_copies(self) -> list[LogCopy]:
        """Return the good prefix of each damaged log that was set aside."""

        def work() -> list[LogCopy]:
            with storage_errors(f"list {self._directory}"):
                names = sorted(name for name in os.listdir(self._directory) if name.startswith(DAMAGED_PREFIX))
            return [self._intact_log_prefix(os.path.join(self._directory, name)) for name in names]

        return await self._blocking(work)

    def _intact_log_prefix(self, directory: str) -> LogCopy:
        from pyconsul_agent.runtime.raft.salvage import intact_log_prefix  # a healthy server never needs this module

        log_path, high_water_path, snapshots = (
            os.path.join(directory, name) for name in (LOG_FILE, HIGH_WATER_FILE, "snapshots")
        )
        files = SnapshotFiles(snapshots, blocking=self._blocking, wall_ns=self._wall_ns, log=self._log)
        return intact_log_prefix(directory, log_path, high_water_path, files)

    def note_committed(self, index: int) -> None:
        """Remember with the next commit that `index` is committed."""
        if self._high_water_file is not None:
            self._high_water_file.committed = max(self._high_water_file.committed, index)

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
        """Store the hard state and log changes in one durable transaction (see `RaftStorage.commit`)."""
        writer, mark = self._connection(), self._high_water_file
        assert mark is not None
        has_other_work = (hard_state, truncate_from, compact_to, restored) != (None,) * 4 or clear_log or settled

        def work() -> None:
            if not has_other_work and len(entries) <= ROWS_PER_STATEMENT:
                # A single statement is its own transaction. It releases and reacquires the GIL once instead of once per
                # row, which is expensive while the event loop is busy.
                with storage_errors(self._commit):
                    insert(writer, entries)
                    if entries:
                        mark.raise_to(HighWater(entries[-1].index))
                return
            with storage_errors(self._commit):
                if clear_log or truncate_from is not None:
                    mark.lower_to(0 if clear_log or truncate_from is None else truncate_from - 1)
                if restored is not None:
                    mark.lower_to(restored.index - 1)
            with storage_errors(self._commit), transaction(writer):
                if hard_state is not None:
                    write_hard_state(writer, hard_state)
                if restored is not None:
                    writer.execute("INSERT OR REPLACE INTO restored VALUES (1, ?, ?)", (restored.index, restored.id))
                    writer.execute("DELETE FROM log WHERE idx >= ?", (restored.index,))
                if settled:
                    writer.execute("DELETE FROM log WHERE idx <= (SELECT idx FROM restored)")
                if settled or clear_log:
                    writer.execute("DELETE FROM restored")
                if clear_log:
                    writer.execute("DELETE FROM log")
                elif truncate_from is not None:
                    writer.execute("DELETE FROM log WHERE idx >= ?", (truncate_from,))
                for offset in range(0, len(entries), ROWS_PER_STATEMENT):
                    insert(writer, entries[offset : offset + ROWS_PER_STATEMENT])
                if compact_to is not None:
                    writer.execute("DELETE FROM log WHERE idx <= ?", (compact_to,))
            with storage_errors(self._commit):
                last_index = entries[-1].index if entries else 0
                mark.raise_to(HighWater(last_index) if hard_state is None else _high_water_of(last_index, hard_state))

        await self._run_exclusively(work)
        await self._wait_until_attached()

    async def revert(self) -> InitialState:
        """Durably discard the restored snapshot and all later entries, and return the state from before it."""
        writer = self._connection()

        def work() -> InitialState:
            with storage_errors("revert"):
                row = writer.execute("SELECT snapshot FROM restored").fetchone()
                if row is not None:
                    if self._high_water_file is not None:
                        self._high_water_file.lower_to(0)
                    # Remove the snapshot first. After a crash, a marker without its snapshot makes startup finish the
                    # revert.
                    self._snapshots.remove(row[0])
                return self._read_initial_state(writer, self._snapshots.newest())

        await self.check_location()
        await self._wait_until_attached()  # a revert finds the snapshots by their paths
        return await self._run_exclusively(work)

    async def check_location(self) -> None:
        """Update `detached_reason`."""
        await self._run_exclusively(lambda: None)

    async def _wait_until_attached(self) -> None:
        """Wait until the open files are back in place, which may be never. Raises StorageError once they are closed."""
        while self.detached_reason is not None:
            await sleep(DETACHED_POLL_S)
            self._connection()
            await self.check_location()

    async def create_snapshot(self, meta: SnapshotMeta, chunks: Callable[[], Iterable[bytes]]) -> SnapshotMeta:
        """Durably store a snapshot, and return its metadata with the ID and size filled in."""
        await self.check_location()
        if self.detached_reason is not None:
            # A restart would find this snapshot without the log, and take it for all that the server had stored.
            raise StorageError(f"raft storage: cannot store a snapshot: {self.detached_reason}")
        return await self._snapshots.create(meta, chunks)

    async def has_snapshot(self, snapshot_id: str) -> bool:
        """Return whether a stored snapshot still exists, without verifying it."""
        return await self._snapshots.exists(snapshot_id)

    async def amend_snapshot(self, meta: SnapshotMeta) -> None:
        """Durably replace the metadata of the stored snapshot `meta.id`."""
        await self._snapshots.amend(meta)

    def receive_snapshot(self, meta: SnapshotMeta) -> SnapshotSink:
        """Return a sink for a snapshot that arrives in chunks."""
        return self._snapshots.receive(meta)

    async def open_snapshot(self, snapshot_id: str) -> SnapshotSource:
        """Open a stored snapshot, or the newest one if `snapshot_id` is empty."""
        return await self._snapshots.open(snapshot_id)

    async def release_space(self) -> None:
        """Return the space of deleted entries to the file system, in steps between commits."""
        from pyconsul_agent.runtime.raft.log_space import release_free_pages

        writer = self._connection()

        def step() -> bool:
            with storage_errors("release free space"):
                try:
                    return release_free_pages(writer)
                except sqlite3.OperationalError as error:
                    if error.sqlite_errorcode != sqlite3.SQLITE_FULL:  # only that is certain to have been rolled back
                        raise
                    return False

        while await self._run_exclusively(step):
            pass

    async def close(self) -> None:
        """Close the database and release its resources. Idempotent."""
        async with self._write_lock:
            writer, self._writer = self._writer, None
            self._location = None
            if self._reader is not None:
                self._reader.close()
            if writer is not None:
                await self._blocking(writer.close)
            if self._high_water_file is not None:
                self._high_water_file.close()

    def _connection(self) -> sqlite3.Connection:
        if self._writer is None:
            raise StorageError("raft storage: closed")
        return self._writer

    async def _run_exclusively(self, operation: Callable[[], T]) -> T:
        def first_failure_is_final() -> T:
            if self._failure:
                raise StorageError(f"raft storage: cannot commit after an earlier commit failed: {self._failure}")
            try:
                result = operation()
                # Check after the write. Otherwise the files could be copied and replaced between the check and the
                # write, and we would acknowledge an entry that the copy lacks.
                self._update_detached_reason()
            except StorageError as error:
                self._failure = str(error)
                raise
            return result

        async with self._write_lock:
            try:
                return await self._blocking(first_failure_is_final)
            except asyncio.CancelledError:
                # The worker cannot be interrupted, so hold the lock until it has finished with the connection.
                await self._blocking(lambda: None)
                raise

    # -- on the worker ------------------------------------------------------------------------------------------

    def _update_detached_reason(self) -> None:
        if self._location is None or (reason := self._location.detached_reason()) == self.detached_reason:
            return
        if reason is None:
            with storage_errors(f"sync {self._directory}"):
                self._location.sync()
            self._log.info("the raft log is back in place: this server acknowledges writes again")
        else:
            self._log.error(
                "the raft log is detached: this server acknowledges no writes, and may have the only copy of the data; "
                "run `troubleshoot` before you stop it",
                reason=reason,
            )
        self.detached_reason = reason

    def _refuse_consul_log(self) -> None:
        """Raise StorageError if the directory contains a Consul raft log.

        Ignoring the log would let this server act as the same voter without that voter's entries and vote.
        """
        for name in CONSUL_LOG_NAMES:
            if os.path.exists(path := os.path.join(self._directory, name)):
                raise StorageError(
                    f"{path} is a Consul raft log, which this agent cannot read: "
                    "start with an empty data directory, then join the running cluster or restore a snapshot"
                )

    def _open(self) -> InitialState:
        with storage_errors(f"open {self._path}"):
            if not os.path.isdir(self._directory):
                os.makedirs(self._directory, mode=0o700, exist_ok=True)
                sync_directory(os.path.dirname(os.path.abspath(self._directory)))
            if (move := set_aside.unfinished_move(self._directory)) is not None:
                set_aside.move_files(self._directory, move, RAFT_FILES)
            is_new = not os.path.exists(self._path)
            if is_new:
                self._refuse_consul_log()
                os.close(os.open(self._path, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600))
            high_water_file = self._high_water_file = HighWaterFile(os.path.join(self._directory, HIGH_WATER_FILE))
            try:
                writer = connect(self._path)
            except BaseException:
                high_water_file.close()
                raise
            try:
                self._prepare_schema(writer)
                if move is not None:
                    with transaction(writer):
                        write_hard_state(writer, HardState(term=move.term, log_state=LogState.LOST))
                    sync_directory(self._directory)
                    set_aside.finish_move(self._directory)
                self._snapshots.prepare()
                snapshot = self._snapshots.newest()
                self._check_entries(writer, snapshot)
                state = replace(self._read_initial_state(writer, snapshot), committed=high_water_file.committed)
                high_water_file.raise_to(
                    _high_water_of(max(state.last_index, snapshot.index if snapshot else 0), state.hard_state)
                )
                if not is_new:
                    self._rebuild_if_mostly_free(writer)
                self._location = LogLocation(self._path)
            except BaseException:
                writer.close()
                high_water_file.close()
                raise
            if is_new:
                sync_directory(self._directory)
            self._writer = writer
            return state

    def _rebuild_if_mostly_free(self, writer: sqlite3.Connection) -> None:
        from pyconsul_agent.runtime.raft.log_space import rebuild_if_mostly_free

        if rebuild_if_mostly_free(writer, self._path):
            self._log.info("rebuilt the raft log to return its free space", bytes=os.path.getsize(self._path))

    def _prepare_schema(self, writer: sqlite3.Connection) -> None:
        (version,) = writer.execute("PRAGMA user_version").fetchone()
        if version not in (0, SCHEMA_VERSION):
            raise StorageError(
                f"raft storage: {self._path} has format {version}, but this release supports {SCHEMA_VERSION}"
            )
        problems = [row[0] for row in writer.execute("PRAGMA quick_check(3)")]
        if problems != ["ok"]:
            raise StorageDamaged(f"raft storage: {self._path} is damaged: {'; '.join(map(str, problems))}")
        if version == 0:
            with transaction(writer):
                for statement in _SCHEMA.split(";"):
                    writer.execute(statement)
                writer.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
        writer.execute(_RESTORED_TABLE)
        writer.execute(STANDING_TABLE)

    def _check_entries(self, writer: sqlite3.Connection, snapshot: SnapshotMeta | None) -> None:
        """Verify all checksums up front, and drop damaged entries that a snapshot covers. Raises StorageDamaged."""
        rows = writer.execute(f"SELECT {COLUMNS} FROM log")  # noqa: S608 -- a constant
        last_damaged_index = max((row[0] for row in rows if not is_intact(row)), default=None)
        if last_damaged_index is None:
            return
        may_be_reverted = writer.execute("SELECT idx FROM restored").fetchone() is not None
        if snapshot is None or last_damaged_index > snapshot.index or may_be_reverted:
            raise StorageDamaged(f"raft storage: log entry {last_damaged_index} is damaged")
        self._log.warn("dropping damaged raft entries that a snapshot covers", last_index=last_damaged_index)
        with transaction(writer):
            writer.execute("DELETE FROM log WHERE idx <= ?", (last_damaged_index,))

    def _read_initial_state(self, writer: sqlite3.Connection, snapshot: SnapshotMeta | None) -> InitialState:
        hard_state = read_hard_state(writer)
        self._check_snapshot_coverage(writer)
        if self._high_water_file is not None:
            (end,) = writer.execute("SELECT max(idx) FROM log").fetchone()
            self._check_high_water(self._high_water_file, end or 0, hard_state, snapshot)
        is_unproven = self._is_revertible(writer, snapshot)
        if not is_unproven:
            self._drop_superseded(writer, snapshot)
        low = snapshot.index if is_unproven and snapshot else 0
        count, first, last = writer.execute(
            "SELECT count(*), min(idx), max(idx) FROM log WHERE idx > ?", (low,)
        ).fetchone()
        if not count:
            return InitialState(hard_state=hard_state, snapshot=snapshot, unproven=is_unproven)
        if last - first + 1 != count:
            raise StorageDamaged(f"raft storage: {self._path} lacks entries between {first} and {last}")
        if first > (snapshot.index if snapshot else 0) + 1:
            raise StorageDamaged(f"raft storage: no readable snapshot covers the entries before {first}")
        # Votes depend on the last entry's term, so verify its checksum.
        last_entry = row_to_entry(writer.execute(f"SELECT {COLUMNS} FROM log WHERE idx = ?", (last,)).fetchone())  # noqa: S608
        placeholders = ",".join("?" * len(_CONFIGURATION_TYPES))
        rows = writer.execute(
            f"SELECT {COLUMNS} FROM log WHERE type IN ({placeholders}) AND idx >= ? ORDER BY idx",  # noqa: S608 -- constants
            (*_CONFIGURATION_TYPES, first),
        )
        return InitialState(
            hard_state=hard_state,
            snapshot=snapshot,
            first_index=first,
            last_index=last,
            last_term=last_entry.term,
            configurations=tuple((entry.index, _entry_configuration(entry)) for entry in map(row_to_entry, rows)),
            unproven=is_unproven,
        )

    def _is_revertible(self, writer: sqlite3.Connection, snapshot: SnapshotMeta | None) -> bool:
        """Return whether the newest snapshot is marked as revertible. Clean up a marker whose snapshot is gone."""
        row = writer.execute("SELECT idx, snapshot FROM restored").fetchone()
        if row is None:
            return False
        index, name = row
        if snapshot is not None and snapshot.id == name:
            return True
        if self._high_water_file is not None:
            self._high_water_file.lower_to(0)
        with transaction(writer):
            if snapshot is not None and snapshot.index > index:
                writer.execute("DELETE FROM log")  # a leader's snapshot was installed over it
            else:
                self._log.warn(
                    "a restored raft snapshot is missing; reverting to the state before the restore",
                    id=name,
                    index=index,
                )
                writer.execute("DELETE FROM log WHERE idx >= ?", (index,))
            writer.execute("DELETE FROM restored")
        return False

    def _check_snapshot_coverage(self, writer: sqlite3.Connection) -> None:
        """Raise StorageDamaged if a newer snapshot is damaged and the log does not cover its entries.

        compat: 1.10 starts with the older one, and may then vote for a leader without entries that it had acknowledged.
        A crash cannot leave a damaged snapshot. To continue without it, the operator removes its directory.
        """
        if not self._snapshots.damaged:
            return
        (last_index,) = writer.execute("SELECT max(idx) FROM log").fetchone()
        row = writer.execute("SELECT snapshot FROM restored").fetchone()
        for name, index in self._snapshots.damaged.items():
            if (last_index or 0) < index or (row is not None and row[0] == name):
                raise StorageDamaged(
                    f"raft storage: snapshot {name} is damaged and the log does not cover it: this server has lost "
                    "what it had acknowledged. If it is the only server, restore a backup, or remove that snapshot "
                    f"from {self._directory} to continue with what is left"
                )

    def _check_high_water(
        self, mark: HighWaterFile, last_index: int, hard_state: HardState, snapshot: SnapshotMeta | None
    ) -> None:
        """Raise StorageDamaged if the log ends before the high-water mark, which means that durable data was lost.

        This must run before any entries are dropped on purpose, because that lowers the mark (see `log_mark`).

        compat: Consul 1.10 keeps no such mark, and starts with whatever BoltDB still contains.
        """
        if mark.damaged:
            self._log.warn(
                "cannot read the raft mark file, so lost log entries cannot be detected", file=HIGH_WATER_FILE
            )
        high_water = _high_water_of(max(last_index, snapshot.index if snapshot else 0), hard_state)
        if not high_water.covers(mark.reached):
            raise StorageDamaged(
                f"raft storage: {self._path} is at {high_water}, but had already reached {mark.reached}: "
                "this server has "
                "lost what it had acknowledged. If it is the only server, restore a backup, or remove "
                f"{HIGH_WATER_FILE} "
                f"from {self._directory} to continue with what is left"
            )

    def _drop_superseded(self, writer: sqlite3.Connection, snapshot: SnapshotMeta | None) -> None:
        """Delete entries that the snapshot replaces, left by a crash between publishing it and emptying the log."""
        if snapshot is None:
            return
        (last_index,) = writer.execute("SELECT max(idx) FROM log").fetchone()
        term_row = writer.execute("SELECT term FROM log WHERE idx = ?", (snapshot.index,)).fetchone()
        if last_index is not None and (
            last_index < snapshot.index or (term_row is not None and term_row[0] != snapshot.term)
        ):
            self._log.warn(
                "raft log ends before the newest snapshot, dropping it", last_index=last_index, id=snapshot.id
            )
            if self._high_water_file is not None:
                self._high_water_file.lower_to(0)
            with transaction(writer):
                writer.execute("DELETE FROM log")


def _high_water_of(index: int, state: HardState) -> HighWater:
    return high_water_at(index, state.term, state.vote_term, state.voted_for)


def _entry_configuration(entry: LogEntry) -> Configuration:
    try:
        if entry.type == EntryType.CONFIGURATION:
            return decode_configuration(entry.data or b"")
        return decode_peers(entry.data or b"")
    except DecodeError as error:
        raise StorageDamaged(f"raft storage: configuration entry {entry.index}: {error}") from error
