"""Loads the Raft log at startup: creates its tables, verifies them, and cleans up after a crash.

Everything here blocks, and runs on the storage's worker thread.
"""

from __future__ import annotations

import os
import sqlite3

from pyconsul_agent.aio.log import Log
from pyconsul_agent.errors import DecodeError, StorageDamaged, StorageError
from pyconsul_agent.raft.types import HardState, InitialState
from pyconsul_agent.runtime.raft.hard_state_rows import STANDING_TABLE, read_hard_state
from pyconsul_agent.runtime.raft.log_file import COLUMNS, is_intact, row_to_entry, transaction
from pyconsul_agent.runtime.raft.log_mark import HighWater, HighWaterFile, high_water_at
from pyconsul_agent.runtime.raft.snapshot_files import SnapshotFiles
from pyconsul_agent.structs.raft import Configuration, EntryType, LogEntry, SnapshotMeta
from pyconsul_agent.wire.raft import decode_configuration, decode_peers

SCHEMA_VERSION = 1
HIGH_WATER_FILE = "reached"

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
CONFIGURATION_TYPES = (EntryType.CONFIGURATION, EntryType.ADD_PEER_DEPRECATED, EntryType.REMOVE_PEER_DEPRECATED)


def prepare_schema(writer: sqlite3.Connection, path: str) -> None:
    """Check the file's format and integrity, and create any missing tables. Raises StorageError."""
    (version,) = writer.execute("PRAGMA user_version").fetchone()
    if version not in (0, SCHEMA_VERSION):
        raise StorageError(f"raft storage: {path} has format {version}, but this release supports {SCHEMA_VERSION}")
    problems = [row[0] for row in writer.execute("PRAGMA quick_check(3)")]
    if problems != ["ok"]:
        raise StorageDamaged(f"raft storage: {path} is damaged: {'; '.join(map(str, problems))}")
    if version == 0:
        with transaction(writer):
            for statement in _SCHEMA.split(";"):
                writer.execute(statement)
            writer.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
    writer.execute(_RESTORED_TABLE)
    writer.execute(STANDING_TABLE)


class LogLoader:
    """Checks the log file at `path` against the snapshots and the high-water mark, and reads Raft's initial state."""

    def __init__(self, path: str, snapshots: SnapshotFiles, high_water_file: HighWaterFile, log: Log) -> None:
        self._path = path
        self._directory = os.path.dirname(path)
        self._snapshots = snapshots
        self._high_water_file = high_water_file
        self._log = log

    def check_entries(self, writer: sqlite3.Connection, snapshot: SnapshotMeta | None) -> None:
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

    def read_initial_state(self, writer: sqlite3.Connection, snapshot: SnapshotMeta | None) -> InitialState:
        """Return the state that Raft starts from. Raises StorageDamaged if the log has lost entries."""
        hard_state = read_hard_state(writer)
        self._check_snapshot_coverage(writer)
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
        placeholders = ",".join("?" * len(CONFIGURATION_TYPES))
        rows = writer.execute(
            f"SELECT {COLUMNS} FROM log WHERE type IN ({placeholders}) AND idx >= ? ORDER BY idx",  # noqa: S608 -- constants
            (*CONFIGURATION_TYPES, first),
        )
        return InitialState(
            hard_state=hard_state,
            snapshot=snapshot,
            first_index=first,
            last_index=last,
            last_term=last_entry.term,
            configurations=tuple((entry.index, entry_configuration(entry)) for entry in map(row_to_entry, rows)),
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
                    "what it had acknowledged",
                    advice="If it is the only server, restore a backup, or remove that snapshot "
                    f"from {self._directory} to continue with what is left",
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
        high_water = high_water_of(max(last_index, snapshot.index if snapshot else 0), hard_state)
        if not high_water.covers(mark.reached):
            raise StorageDamaged(
                f"raft storage: {self._path} is at {high_water}, but had already reached {mark.reached}: "
                "this server has lost what it had acknowledged",
                advice="If it is the only server, restore a backup, or remove "
                f"{HIGH_WATER_FILE} from {self._directory} to continue with what is left",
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
            self._high_water_file.lower_to(0)
            with transaction(writer):
                writer.execute("DELETE FROM log")


def high_water_of(index: int, state: HardState) -> HighWater:
    """Return the mark for a log that ends at `index`, with this term and vote."""
    return high_water_at(index, state.term, state.vote_term, state.voted_for)


def entry_configuration(entry: LogEntry) -> Configuration:
    """Return the servers that an entry of one of the `CONFIGURATION_TYPES` names. Raises StorageDamaged."""
    try:
        if entry.type == EntryType.CONFIGURATION:
            return decode_configuration(entry.data or b"")
        return decode_peers(entry.data or b"")
    except DecodeError as error:
        raise StorageDamaged(f"raft storage: configuration entry {entry.index}: {error}") from error
