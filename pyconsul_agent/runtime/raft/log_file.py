"""The SQLite file of a raft log: connections, transactions, and entries as rows with a checksum each."""

from __future__ import annotations

import os
import sqlite3
import struct
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from pyconsul_agent.env.durable import PRIVATE_MODE, set_mode
from pyconsul_agent.errors import StorageDamaged, StorageError, format_os_error
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.wire.go.gotime import decode_time, encode_time

BUSY_TIMEOUT_S = 5.0
WAL_BYTES_KEPT = 8 * 1024 * 1024
ROWS_PER_STATEMENT = 64
"""The maximum number of entries per INSERT, because SQLite limits the number of parameters in a statement.

Larger batches use several statements in one transaction.
"""
BYTES_PER_STATEMENT = 128 * 1024
"""The maximum size of several entries in one INSERT.

There is a cached statement for each number of rows, and each keeps a copy of the values that it inserted last.
"""
COLUMNS = "idx, term, type, data, extensions, appended, crc"


@contextmanager
def storage_errors(operation: str) -> Iterator[None]:
    """Convert file and SQLite errors into a StorageError that names the failed operation."""
    try:
        yield
    except (sqlite3.Error, OSError, OverflowError, UnicodeDecodeError) as error:
        kind = StorageDamaged if _is_damage(error) else StorageError
        reason = f"{type(error).__name__}: {error}"
        if isinstance(error, OSError) and error.filename:
            reason = format_os_error(error)
        raise kind(f"raft storage: {operation}: {reason}") from error


def _is_damage(error: Exception) -> bool:
    """Return whether an error indicates a corrupt file.

    A corrupt schema produces either a generic error or an error message that is not valid UTF-8.
    """
    primary_code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    is_content_error = primary_code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
    return is_content_error or isinstance(error, UnicodeDecodeError)


def connect(path: str) -> sqlite3.Connection:
    """Open the database with write-ahead logging, and make each commit wait for its fsync."""
    # The storage's lock ensures that one thread uses it at a time, so SQLite's thread check is off.
    connection = sqlite3.connect(
        path,
        timeout=BUSY_TIMEOUT_S,
        isolation_level=None,
        check_same_thread=False,
        cached_statements=2 * ROWS_PER_STATEMENT,
    )
    try:
        if not os.path.getsize(path):  # this can be chosen only before the first page is written (see `log_space`)
            connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
        (mode,) = connection.execute("PRAGMA journal_mode = WAL").fetchone()
        if mode != "wal":
            raise StorageError(f"raft storage: {path} cannot use write-ahead logging ({mode})")
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute("PRAGMA fullfsync = ON")  # see env.durable; no effect outside macOS
        connection.execute("PRAGMA temp_store = MEMORY")  # so that no writable temporary directory is needed
        # Debian's default writes zeros for every deleted page, so a truncation would need as much space as it frees.
        connection.execute("PRAGMA secure_delete = FAST")
        connection.execute(f"PRAGMA journal_size_limit = {WAL_BYTES_KEPT}")
        for suffix in ("-wal", "-shm"):
            if os.path.exists(path + suffix):
                set_mode(path + suffix, PRIVATE_MODE)
    except BaseException:
        connection.close()
        raise
    return connection


@contextmanager
def transaction(connection: sqlite3.Connection) -> Iterator[None]:
    """Run the block as one durable transaction, and roll it back if the block raises."""
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield
    except BaseException:
        connection.rollback()
        raise
    connection.execute("COMMIT")


_ROW_PLACEHOLDERS = "(" + ", ".join("?" * len(COLUMNS.split(","))) + ")"
_INSERTS_BY_ROW_COUNT = [
    "INSERT INTO log VALUES " + ", ".join([_ROW_PLACEHOLDERS] * count)  # noqa: S608 -- constants only
    for count in range(ROWS_PER_STATEMENT + 1)
]


def fits_one_statement(entries: Sequence[LogEntry]) -> bool:
    """Return whether `insert` needs only one statement, and is therefore atomic without a transaction."""
    if len(entries) > ROWS_PER_STATEMENT:
        return False
    return len(entries) <= 1 or sum(len(entry.data or b"") for entry in entries) <= BYTES_PER_STATEMENT


def insert(connection: sqlite3.Connection, entries: Sequence[LogEntry]) -> None:
    """Insert entries with few statements."""
    if not fits_one_statement(entries):
        middle = len(entries) // 2
        insert(connection, entries[:middle])
        insert(connection, entries[middle:])
        return
    values: list[object] = []
    for entry in entries:
        index = entry.index
        term = entry.term
        kind = int(entry.type)
        data = entry.data
        extensions = entry.extensions
        encoded_time = encode_time(entry.appended_at)
        values += (
            index,
            term,
            kind,
            data,
            extensions,
            encoded_time,
            _crc(index, term, kind, data, extensions, encoded_time),
        )
    if entries:
        connection.execute(_INSERTS_BY_ROW_COUNT[len(entries)], values)


_KEY_COLUMNS_LAYOUT = struct.Struct(">QQB")


def _crc(index: int, term: int, kind: int, data: bytes | None, extensions: bytes | None, appended_at: bytes) -> int:
    """Return a row's CRC-32: the keys, then each other column preceded by a byte that marks its presence."""
    keys = _KEY_COLUMNS_LAYOUT.pack(index, term, kind)
    parts = (keys, data is not None, data or b"", extensions is not None, extensions or b"", appended_at)
    return zlib.crc32(b"%b%c%b%c%b\x01%b" % parts)


def is_intact(row: tuple[Any, ...]) -> bool:
    """Whether a row of COLUMNS has the right checksum."""
    try:
        return bool(row[-1] == _crc(*row[:-1]))
    except struct.error, TypeError:  # a flipped bit can change the type of a column
        return False


def row_to_entry(row: tuple[Any, ...]) -> LogEntry:
    """Convert a row of COLUMNS to an entry. Raises StorageDamaged if its checksum is wrong."""
    index, term, kind, data, extensions, encoded_time, _ = row
    if not is_intact(row):
        raise StorageDamaged(f"raft storage: log entry {index} is damaged")
    return LogEntry(
        index=index, term=term, type=kind, data=data, extensions=extensions, appended_at=decode_time(encoded_time)
    )


class SqliteLogReader:
    """A `LogReader` that uses its own SQLite connection."""

    def __init__(self, path: str) -> None:
        with storage_errors(f"open {path}"):
            self._connection = connect(path)
            self._connection.execute("PRAGMA query_only = ON")

    def term(self, index: int) -> int | None:
        """Return the term of the entry at `index` (see `LogReader`)."""
        with storage_errors("read"):
            row = self._connection.execute("SELECT term FROM log WHERE idx = ?", (index,)).fetchone()
        return None if row is None else int(row[0])

    def entries(self, low: int, high: int, bytes_max: int) -> list[LogEntry]:
        """Return a range of entries, limited by `bytes_max`. Stops at the first missing entry."""
        result: list[LogEntry] = []
        size = 0
        with storage_errors("read"):
            cursor = self._connection.execute(
                f"SELECT {COLUMNS} FROM log WHERE idx BETWEEN ? AND ? ORDER BY idx",  # noqa: S608 -- constants only
                (low, high),
            )
            for row in cursor:
                entry = row_to_entry(row)
                size += len(entry.data or b"") + len(entry.extensions or b"")
                if entry.index != low + len(result) or (result and size > bytes_max):
                    break
                result.append(entry)
            cursor.close()
        return result

    def close(self) -> None:
        """Release the connection."""
        self._connection.close()
