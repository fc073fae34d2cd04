"""Detects a detached log: one whose open files are no longer the files that a restart would open.

Writes and syncs still succeed after a file is deleted, moved, replaced or hidden by a mount. Only a lookup of its path
shows the change. An open file keeps its inode number, so no replacement can have the same one.
"""

from __future__ import annotations

import os

from pyconsul_agent.env.durable import sync_directory


class LogLocation:
    """The paths and inodes of an open database and its write-ahead log. All methods block."""

    def __init__(self, database_path: str) -> None:
        """Remember both files. Raises OSError.

        They must already be open for writing, because overlayfs may give a file another inode when it copies it up.
        """
        if not os.path.isabs(database_path):
            database_path = os.path.join(os.getcwd(), database_path)
        # Symbolic links stay unresolved, because a restart would follow them again. But if the database itself is a
        # link, SQLite keeps the write-ahead log next to its target.
        wal_base = os.path.realpath(database_path) if os.path.islink(database_path) else database_path
        self._directory = os.path.dirname(database_path)
        self._opened = {path: os.stat(path) for path in (database_path, f"{wal_base}-wal")}

    def detached_reason(self) -> str | None:
        """Return why a restart would not open these files, or None if it would."""
        for path, opened in self._opened.items():
            try:
                if not os.path.samestat(os.stat(path), opened):
                    return f"{path} was replaced by another file"
            except FileNotFoundError:
                return f"{path} was deleted, moved or hidden by a mount"
            except OSError as error:
                return f"{path} is not accessible ({error.strerror})"
        return None

    def sync(self) -> None:
        """Make it durable that the files or their directory were moved back. Raises OSError."""
        sync_directory(self._directory)
        sync_directory(os.path.dirname(self._directory))
