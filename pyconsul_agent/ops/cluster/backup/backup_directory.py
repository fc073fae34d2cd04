"""Writes, verifies and deletes one server's backups in a directory. Everything here blocks, and may raise OSError."""

from __future__ import annotations

import errno
import sys
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime

from pyconsul_agent.env.base import Files
from pyconsul_agent.ops.cluster.backup.backup_retention import Retention, oldest_first
from pyconsul_agent.wire.backup import BLOCK_BYTES
from pyconsul_agent.wire.snapshot import ArchiveReader

MIB = 1 << 20
RESERVE_BYTES_MAX = 1024 * MIB
"""The disk space to leave free, on top of room for two Raft snapshots. On a small disk, a quarter is left free."""
KEPT_WHEN_FULL = 2
TIME_FORMAT = "%Y%m%dT%H%M%SZ"
UNVERIFIED_SUFFIX = ".unverified"


def read_chunks(files: Files, path: str) -> Iterator[bytes]:
    """Yield a file's content."""
    for start in range(0, files.size(path), BLOCK_BYTES):
        yield from files.read_parts(path, [(start, start + BLOCK_BYTES)])


class BackupDirectory:
    """Manages the files named `TIME-ending` in a directory. Other files are never touched."""

    def __init__(self, files: Files, path: str, suffix: str, *, reserve_bytes: int = RESERVE_BYTES_MAX) -> None:
        self._files = files
        self._path = path
        self._name_suffix = f"-{suffix}"
        self._reserve_bytes = reserve_bytes
        self._unverified_prefix = f".{suffix.rpartition('.')[0]}."

    def name_at(self, time: int) -> str:
        """Return the file name for a backup taken at `time`."""
        return datetime.fromtimestamp(time, UTC).strftime(TIME_FORMAT) + self._name_suffix

    def path_at(self, time: int) -> str:
        """Return the path for a backup taken at `time`."""
        return f"{self._path}/{self.name_at(time)}"

    def parse_timestamps(self, names: Iterable[str]) -> list[int]:
        """Return the timestamps in the file names that belong to this backup series."""
        timestamps = []
        for name in names:
            try:
                time = int(datetime.strptime(name, TIME_FORMAT + self._name_suffix).replace(tzinfo=UTC).timestamp())
            except ValueError:
                continue
            if self.name_at(time) == name:
                timestamps.append(time)
        return timestamps

    def times(self, now: int) -> list[int]:
        """Return the timestamps of the existing backups, oldest first."""
        names = self._files.list_dir(self._path) if self._files.is_dir(self._path) else []
        return oldest_first(self.parse_timestamps(names), now)

    def prepare(self, now: int, state_bytes: int) -> int:
        """Create the directory, clean up any interrupted save, and check for free space. Return an unused timestamp."""
        self._files.make_dirs(self._path)
        self.discard()
        self._require_space(state_bytes)
        time = now
        while self._files.exists(self.path_at(time)):
            time += 1
        return time

    def saving(
        self,
        backup: Iterable[bytes],
        extract_archive: Callable[[Iterable[bytes]], Iterable[bytes]],
        time: int,
        size: int,
    ) -> Iterator[None]:
        """Write the backup of a state of `size` bytes, read it back, and only then give it its final name.

        Yields between short steps. May also raise DecodeError.
        """
        # Each save has a file of its own. An agent abandons a save whose share hangs, and its successor starts another.
        # When the share returns, the first save's pending call completes. With one name for both, it could append to
        # the successor's verified file, or rename its incomplete one.
        unverified_path = f"{self._path}/{self._unverified_prefix}{time}{UNVERIFIED_SUFFIX}"
        for chunk in backup:
            self._require_space(size)
            self._files.append(unverified_path, chunk)
            yield
        self._files.append(unverified_path, b"", sync=True)
        reader = ArchiveReader(lambda state: None)
        yield from map(reader.feed, extract_archive(read_chunks(self._files, unverified_path)))
        reader.finish()
        self._files.rename(unverified_path, self.path_at(time))
        self._files.sync_dir(self._path)

    def discard(self) -> None:
        """Remove the unverified files of interrupted or failed saves."""
        for name in self._files.list_dir(self._path):
            if name.startswith(self._unverified_prefix) and name.endswith(UNVERIFIED_SUFFIX):
                self._files.remove(f"{self._path}/{name}")

    def prune(self, now: int, retention: Retention, state_bytes: int) -> list[str]:
        """Delete expired backups, and more if the next one would not fit. Return the paths of those deleted early."""
        for time in retention.expired(self.times(now), now):
            self._files.remove(self.path_at(time))
        times = self.times(now)
        deleted_paths = []
        for time in times[:-KEPT_WHEN_FULL]:
            if self._spare_bytes(state_bytes) > 2 * self._files.size(self.path_at(times[-1])):
                break
            self._files.remove(self.path_at(time))
            deleted_paths.append(self.path_at(time))
        return deleted_paths

    def _spare_bytes(self, state_bytes: int) -> int:
        if (space := self._files.space(self._path)) is None:
            return sys.maxsize
        free_bytes, total = space
        return free_bytes - min(self._reserve_bytes, total // 4) - 2 * state_bytes

    def _require_space(self, state_bytes: int) -> None:
        if (spare_bytes := self._spare_bytes(state_bytes)) < 0:
            text = f"the disk is too full: free {-spare_bytes // MIB + 1} more megabytes to leave room for raft"
            raise OSError(errno.ENOSPC, text, self._path)
