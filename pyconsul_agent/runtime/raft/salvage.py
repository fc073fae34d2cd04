"""Reads the good prefix of a Raft directory that may be damaged, without changing its log or its snapshots.

All functions block.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from urllib.parse import quote

from pyconsul_agent.errors import DecodeError, StorageDamaged
from pyconsul_agent.runtime.raft.hard_state_rows import read_hard_state
from pyconsul_agent.runtime.raft.log_copy import LogCopy, describe
from pyconsul_agent.runtime.raft.log_file import COLUMNS, row_to_entry, storage_errors
from pyconsul_agent.runtime.raft.log_mark import HighWaterFile
from pyconsul_agent.runtime.raft.snapshot_files import CHUNK_BYTES, SnapshotFiles
from pyconsul_agent.structs.raft import LogEntry, SnapshotMeta


def intact_log_prefix(directory: str, log_path: str, high_water_path: str, snapshots: SnapshotFiles) -> LogCopy:
    """Return the newest intact snapshot and the intact entries after it.

    Raises StorageError if a file cannot be read for another reason than damage, such as its permissions. Treating that
    as damage would make a recovery discard good entries.
    """
    snapshot_directory = os.path.join(directory, "snapshots")
    snapshot = snapshots.newest() if os.path.isdir(snapshot_directory) else None
    highest_index = max(snapshots.damaged.values(), default=0)
    log_id = b""
    if os.path.exists(high_water_path):
        with storage_errors(f"read {high_water_path}"), closing(HighWaterFile(high_water_path)) as high_water_file:
            highest_index = max(highest_index, high_water_file.reached.index)
    if os.path.exists(log_path):
        with (
            suppress(StorageDamaged),
            storage_errors(f"read {log_path}"),
            closing(_open_read_only(log_path)) as connection,
        ):
            log_id = read_hard_state(connection).log_id
    state = partial(_read_chunks, os.path.join(snapshot_directory, snapshot.id if snapshot else "", "state.bin"))
    entries = partial(_intact_entries, log_path, snapshot or SnapshotMeta())
    return describe(directory, snapshot, state, entries, reached=highest_index, log_id=log_id)


def _open_read_only(path: str) -> sqlite3.Connection:
    """Open a database so that SQLite does not checkpoint or delete its write-ahead log."""
    return sqlite3.connect(f"file:{quote(os.path.abspath(path))}?mode=ro", uri=True)


def _read_chunks(path: str) -> Iterator[bytes]:
    with storage_errors(f"read {path}"), open(path, "rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            yield chunk


def _intact_entries(path: str, snapshot: SnapshotMeta) -> Iterator[LogEntry]:
    """Yield the entries that follow the snapshot, up to the first one that is damaged or missing."""
    if not os.path.exists(path):
        return
    index, term = snapshot.index, snapshot.term
    query = f"SELECT {COLUMNS} FROM log WHERE idx = ?"  # noqa: S608 -- a constant
    with (
        suppress(StorageDamaged, DecodeError),
        storage_errors(f"read {path}"),
        closing(_open_read_only(path)) as connection,
    ):
        with suppress(StorageDamaged), storage_errors(f"read {path}"):  # the snapshot replaces a damaged entry
            if (row := connection.execute(query, (index,)).fetchone()) and row_to_entry(row).term != term:
                return  # these entries are from before the snapshot was installed
        # Fetch each row separately. A cursor reads ahead, and would fail one row before a damaged page.
        while row := connection.execute(query, (index + 1,)).fetchone():
            entry = row_to_entry(row)
            if entry.term < term:
                return
            index, term = entry.index, entry.term
            yield entry
