"""One server's backups in a folder: writing, verifying and removing them. All of it blocks, and raises OSError."""

from __future__ import annotations

import errno
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import pairwise

from pyconsul_agent.env.base import Files
from pyconsul_agent.wire.backup import BLOCK_BYTES, decrypted
from pyconsul_agent.wire.snapshot import ArchiveReader

MIB = 1 << 20
RESERVE_BYTES_MAX = 1024 * MIB
"""Left free beside room for two snapshots of raft; of a small disk a quarter."""
KEPT_WHEN_FULL = 2
TIME_FORMAT = "%Y%m%dT%H%M%SZ"


def pieces_of(files: Files, path: str) -> Iterator[bytes]:
    """A file's content."""
    for start in range(0, files.size(path), BLOCK_BYTES):
        yield from files.read_parts(path, [(start, start + BLOCK_BYTES)])


class BackupFolder:
    """Names are `TIME-OWNER.backup`. Files of other owners are never touched."""

    def __init__(self, files: Files, path: str, owner: str) -> None:
        self._files = files
        self._path = path
        self._ending = f"-{owner}.backup"
        self._unverified = f"{path}/.{owner}.unverified"

    def path_at(self, time: int) -> str:
        """The path of the backup of a time."""
        return f"{self._path}/{datetime.fromtimestamp(time, UTC).strftime(TIME_FORMAT)}{self._ending}"

    def times(self, now: int) -> list[int]:
        """The times of the backups, the oldest first. Those of a clock that was ahead count as the oldest."""
        found = []
        for name in self._files.list_dir(self._path) if self._files.is_dir(self._path) else ():
            try:
                time = int(datetime.strptime(name, TIME_FORMAT + self._ending).replace(tzinfo=UTC).timestamp())
            except ValueError:
                continue
            if self.path_at(time) == f"{self._path}/{name}":
                found.append(time)
        return sorted(found, key=lambda time: (time <= now, time))

    def prepare(self, state_bytes: int) -> None:
        """Make the folder, clear it of an interrupted save, and look for room."""
        self._files.make_dirs(self._path)
        self.discard()
        self._need_room(state_bytes)

    def saving(self, backup: Iterable[bytes], key: bytes, time: int, state_bytes: int) -> Iterator[None]:
        """Write a backup, read it back, and only then name it. Each step is short. Also raises DecodeError."""
        for piece in backup:
            self._need_room(state_bytes)
            self._files.append(self._unverified, piece)
            yield
        self._files.append(self._unverified, b"", sync=True)
        yield from self.verifying(self._unverified, [key])
        self._files.rename(self._unverified, self.path_at(time))
        self._files.sync_dir(self._path)

    def verifying(self, path: str, keys: Sequence[bytes]) -> Iterator[None]:
        """Decrypt a backup and check the sums of its archive, in short steps. Also raises DecodeError."""
        reader = ArchiveReader(lambda state: None)
        yield from map(reader.feed, decrypted(pieces_of(self._files, path), keys))
        reader.finish()

    def discard(self) -> None:
        """Remove what was not verified."""
        if self._files.exists(self._unverified):
            self._files.remove(self._unverified)

    def prune(self, now: int, retain: int, interval_s: float, state_bytes: int) -> list[str]:
        """Keep `retain` backups, or fewer if the next would find no room; the paths of those removed for room.

        Those that came soon after another go first, so that the saves after rotations shorten no history.
        """
        times, early = self.times(now), []
        while len(times) > retain:
            extras = (time for before, time in pairwise(times[:-1]) if 0 < time - before < interval_s / 2)
            times.remove(spare := next(extras, times[0]))
            self._files.remove(self.path_at(spare))
        for time in times[:-KEPT_WHEN_FULL]:
            if self._spare_bytes(state_bytes) > 2 * self._files.size(self.path_at(times[-1])):
                break
            self._files.remove(self.path_at(time))
            early.append(self.path_at(time))
        return early

    def _spare_bytes(self, state_bytes: int) -> int:
        free, total = self._files.space(self._path)
        return free - min(RESERVE_BYTES_MAX, total // 4) - 2 * state_bytes

    def _need_room(self, state_bytes: int) -> None:
        if (spare := self._spare_bytes(state_bytes)) < 0:
            text = f"its disk is too full, and needs {-spare // MIB + 1} megabytes more to leave room for raft"
            raise OSError(errno.ENOSPC, text, self._path)
