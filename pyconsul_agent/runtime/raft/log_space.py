"""Returns the space of deleted log entries to the file system."""

from __future__ import annotations

import os
import shutil
import sqlite3

MIB = 1024 * 1024
KEPT_FREE_BYTES = 4 * MIB
"""Free pages up to this size stay in the file for the next entries."""
VACUUM_STEP_BYTES = MIB
"""How much one transaction returns. It rewrites at most that much, so commits never wait long behind it."""
REBUILT_FREE_BYTES_MIN = 64 * MIB
REBUILT_USED_BYTES_MAX = 64 * MIB
"""A rebuild copies the entries through memory and the write-ahead log, so it waits until few are left."""
AUTO_VACUUM_INCREMENTAL = 2


def _pragma(connection: sqlite3.Connection, name: str) -> int:
    return int(connection.execute(f"PRAGMA {name}").fetchone()[0])


def release_free_pages(connection: sqlite3.Connection) -> bool:
    """Return some free pages to the file system, and return whether there may be more. Raises sqlite3.Error."""
    page_bytes = _pragma(connection, "page_size")
    if _pragma(connection, "auto_vacuum") != AUTO_VACUUM_INCREMENTAL:
        return False
    if _pragma(connection, "freelist_count") * page_bytes <= KEPT_FREE_BYTES:
        return False
    # `executescript` runs the pragma to its end, whereas `execute` would stop after the first page.
    connection.executescript(
        f"PRAGMA incremental_vacuum({VACUUM_STEP_BYTES // page_bytes}); PRAGMA wal_checkpoint(PASSIVE)"
    )
    return True


def rebuild_if_mostly_free(connection: sqlite3.Connection, path: str) -> bool:
    """Rebuild a file from an earlier release, which cannot shrink in steps. Raises sqlite3.Error or OSError.

    Call this only while no other connection is open. The rebuild is one transaction, so a crash leaves the old file.
    """
    if _pragma(connection, "auto_vacuum") == AUTO_VACUUM_INCREMENTAL:
        return False
    page_bytes = _pragma(connection, "page_size")
    free_bytes = _pragma(connection, "freelist_count") * page_bytes
    used_bytes = _pragma(connection, "page_count") * page_bytes - free_bytes
    if free_bytes < REBUILT_FREE_BYTES_MIN or used_bytes > REBUILT_USED_BYTES_MAX:
        return False
    if shutil.disk_usage(os.path.dirname(path)).free < 2 * used_bytes + MIB:
        return False
    connection.executescript("PRAGMA auto_vacuum = INCREMENTAL; VACUUM; PRAGMA wal_checkpoint(TRUNCATE)")
    return True
