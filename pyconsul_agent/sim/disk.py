"""A simulated disk with a page cache.

A process crash loses no written data. A power failure (`SimDisk.crash`) keeps a random subset of the unsynced 512-byte
sectors, and a random prefix of the directory changes made since the last `sync_dir`, because the file system journal
preserves their order. As on Linux, a failed sync drops the dirty pages, and the next sync appears to succeed.
"""

from __future__ import annotations

import errno
import os
import posixpath
import random
from collections.abc import Callable, Sequence

from pyconsul_agent.primitives.record import MutableRecord, field

SECTOR_BYTES = 512
DISK_BYTES = 20 << 30
TEMPORARY_SUFFIX = ".tmp"


class Inode(MutableRecord, eq=False):
    """A file's contents, both as seen by readers and as stored durably."""

    data: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    dirty: dict[int, None] = field(default_factory=dict)  # sector numbers

    def write(self, offset: int, data: bytes) -> None:
        self.data[offset : offset + len(data)] = data
        for sector in range(offset // SECTOR_BYTES, (offset + len(data) - 1) // SECTOR_BYTES + 1):
            self.dirty[sector] = None

    def persist(self, sectors: list[int], length: int) -> None:
        """Make the given sectors durable and set the durable length to `length`. Holes are filled with zeros."""
        if len(self.durable) < length:
            self.durable.extend(bytes(length - len(self.durable)))
        del self.durable[length:]
        for sector in sectors:
            start = sector * SECTOR_BYTES
            part = self.data[start : min(start + SECTOR_BYTES, length)]
            self.durable[start : start + len(part)] = part

    def sync(self) -> None:
        self.persist(sorted(self.dirty), len(self.data))
        self.dirty.clear()

    def crash(self, rng: random.Random) -> None:
        if self.dirty:
            sectors = [sector for sector in sorted(self.dirty) if rng.random() < 0.5]
            self.persist(sectors, rng.randint(min(len(self.durable), len(self.data)), len(self.data)))
        self.dirty.clear()
        self.data = bytearray(self.durable)


class Fault(MutableRecord):
    """An error to inject on paths with a given prefix. `operation` is write, fsync, read, rename, remove or mkdir."""

    operation: str
    number: int
    prefix: str
    remaining: int


Change = Callable[[dict[str, Inode], dict[str, None]], object]
"""A function that applies a change to the tables of file names and directories."""

NameChange = tuple[str, Change]
"""A file system journal entry: the affected directory and the change."""


class SimDisk:
    """A host's file system, which persists across process restarts.

    Other simulated storage, such as the Raft log, can keep its durable state in `store`, call `check` before each
    operation as files do, and register in `on_crash` to be notified of power failures.
    """

    def __init__(self, rng: random.Random) -> None:
        self.store: dict[str, object] = {}
        self.on_crash: list[Callable[[random.Random], None]] = []
        self.full = False
        self.free_bytes = DISK_BYTES // 2
        """The free space that the disk reports. Writes do not change it."""
        self.crashes = 0
        self.syncs = 0
        self.sync_delay_s = 0.0
        """How long each sync blocks its thread. Set it to infinity to simulate a hung disk."""
        self._rng = rng
        self._inodes_by_path: dict[str, Inode] = {}
        self._dirs: dict[str, None] = {"/": None}
        self._durable_inodes: dict[str, Inode] = {}
        self._durable_dirs: dict[str, None] = {"/": None}
        self._journal: list[NameChange] = []
        self._faults: list[Fault] = []
        self._locks: dict[str, Callable[[], bool]] = {}

    # --- faults -------------------------------------------------------------------------------------------------------

    def fail(self, operation: str, number: int, *, prefix: str = "", count: int = 1) -> None:
        """Make the next `count` matching operations raise an OSError with the error code `number`."""
        self._faults.append(Fault(operation, number, prefix, count))

    def clear_faults(self) -> None:
        self._faults.clear()
        self.full = False
        self.sync_delay_s = 0.0

    def check(self, operation: str, path: str) -> None:
        """Raise the error that is due for this operation, if any."""
        if operation == "fsync":
            self.syncs += 1
        if self.full and operation in ("write", "mkdir"):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)
        for fault in self._faults:
            if fault.operation == operation and path.startswith(fault.prefix):
                fault.remaining -= 1
                if not fault.remaining:
                    self._faults.remove(fault)
                raise OSError(fault.number, os.strerror(fault.number), path)

    def crash(self) -> None:
        """Simulate a power failure, which loses a random part of the unsynced data."""
        self.crashes += 1
        for _, change in self._journal[: self._rng.randint(0, len(self._journal))]:
            change(self._durable_inodes, self._durable_dirs)
        self._journal.clear()
        self._inodes_by_path = dict(self._durable_inodes)
        self._dirs = dict(self._durable_dirs)
        for _, inode in sorted(self._inodes_by_path.items(), key=lambda item: item[0]):
            inode.crash(self._rng)
        for callback in self.on_crash:
            callback(self._rng)

    def wipe(self) -> None:
        """Erase everything, as if the disk had been replaced."""
        self._inodes_by_path.clear()
        self._durable_inodes.clear()
        self._dirs = {"/": None}
        self._durable_dirs = {"/": None}
        self._journal.clear()
        self.store.clear()
        self.on_crash.clear()

    def lock(self, path: str, is_dead: Callable[[], bool]) -> Callable[[], None]:
        """Lock `path` and return a function that unlocks it. The lock is also released once `is_dead()` is true."""
        self.check("lock", path)
        holder = self._locks.get(path)
        if holder is not None and not holder():
            raise BlockingIOError(errno.EWOULDBLOCK, os.strerror(errno.EWOULDBLOCK), path)
        own_lock = self._locks[path] = lambda: is_dead()

        def unlock() -> None:
            if self._locks.get(path) is own_lock:
                del self._locks[path]

        return unlock

    # --- operations, by normalized path -----------------------------------------------------------------------------

    def change_names(self, directory: str, change: Change) -> None:
        """Apply a directory change, and keep it in the journal until that directory is synced."""
        change(self._inodes_by_path, self._dirs)
        self._journal.append((directory, change))

    def sync_dir(self, path: str) -> None:
        """Commit the file system journal up to and including the last change to this directory."""
        self.check("fsync", path)
        last_position = max((n for n, (directory, _) in enumerate(self._journal) if directory == path), default=-1)
        for _, change in self._journal[: last_position + 1]:
            change(self._durable_inodes, self._durable_dirs)
        del self._journal[: last_position + 1]

    def sync(self, path: str) -> None:
        inode = self.inode(path)
        try:
            self.check("fsync", path)
        except OSError:
            inode.dirty.clear()
            raise
        inode.sync()

    def inode(self, path: str) -> Inode:
        inode = self._inodes_by_path.get(path)
        if inode is None:
            number = errno.EISDIR if path in self._dirs else errno.ENOENT
            raise OSError(number, os.strerror(number), path)
        return inode

    def create(self, path: str) -> Inode:
        """Create an empty file at `path`, replacing any existing file."""
        self.check("write", path)
        parent = posixpath.dirname(path)
        if parent not in self._dirs:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        if path in self._dirs:
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        inode = Inode()
        self.change_names(parent, lambda names, dirs: names.__setitem__(path, inode))
        return inode

    def make_dir(self, path: str) -> None:
        """Create a directory whose parent already exists."""
        self.change_names(posixpath.dirname(path), lambda names, dirs: dirs.__setitem__(path, None))

    def has_file(self, path: str) -> bool:
        return path in self._inodes_by_path

    def has_dir(self, path: str) -> bool:
        return path in self._dirs

    def children(self, path: str) -> list[str]:
        """Return the sorted names of the entries in a directory."""
        if path not in self._dirs:
            number = errno.ENOTDIR if path in self._inodes_by_path else errno.ENOENT
            raise OSError(number, os.strerror(number), path)
        all_paths = [*self._inodes_by_path, *self._dirs]
        return sorted(
            {posixpath.basename(name) for name in all_paths if posixpath.dirname(name) == path and name != "/"}
        )


class SimFiles:
    """Implements `env.base.Files` on a simulated disk. Once `is_dead()` is true, all operations fail with no effect."""

    def __init__(self, disk: SimDisk, is_dead: Callable[[], bool] = lambda: False) -> None:
        self._disk = disk
        self._is_dead = is_dead

    def _normalize_path(self, path: str) -> str:
        if self._is_dead():
            raise OSError(errno.EIO, "the simulated process is no longer running", path)
        return posixpath.normpath(posixpath.join("/", path))

    def exists(self, path: str) -> bool:
        path = self._normalize_path(path)
        return self._disk.has_file(path) or self._disk.has_dir(path)

    def is_dir(self, path: str) -> bool:
        return self._disk.has_dir(self._normalize_path(path)) and bool(path)  # as on a real system, "" names nothing

    def list_dir(self, path: str) -> list[str]:
        return self._disk.children(self._normalize_path(path))

    def make_dirs(self, path: str, *, mode: int = 0o700) -> None:
        path = self._normalize_path(path)
        missing_dirs = []
        while not self._disk.has_dir(path):
            if self._disk.has_file(path):
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
            missing_dirs.append(path)
            path = posixpath.dirname(path)
        for directory in reversed(missing_dirs):
            self._disk.check("mkdir", directory)
            self._disk.make_dir(directory)

    def is_file(self, path: str) -> bool:
        return self._disk.has_file(self._normalize_path(path))

    def read(self, path: str, *, bytes_max: int = -1) -> bytes:
        path = self._normalize_path(path)
        inode = self._disk.inode(path)
        self._disk.check("read", path)
        return bytes(inode.data if bytes_max < 0 else inode.data[:bytes_max])

    def read_parts(self, path: str, parts: Sequence[tuple[int, int]]) -> list[bytes]:
        data = self.read(path)
        return [data[start:end] for start, end in parts]

    def write_atomic(
        self, path: str, data: bytes, *, mode: int = 0o600, sync: bool = True, sync_folder: bool = True
    ) -> None:
        path = self._normalize_path(path)
        temp_path = path + TEMPORARY_SUFFIX
        inode = self._disk.create(temp_path)
        self._disk.check("write", path)
        inode.write(0, data)
        if sync:
            self._disk.sync(temp_path)
        self.rename(temp_path, path)
        if sync and sync_folder:
            self._disk.sync_dir(posixpath.dirname(path))

    def lock(self, path: str) -> Callable[[], None]:
        path = self._normalize_path(path)
        return self._disk.lock(path, self._is_dead)

    def append(self, path: str, data: bytes, *, sync: bool = False) -> None:
        path = self._normalize_path(path)
        inode = self._disk.inode(path) if self._disk.has_file(path) else self._disk.create(path)
        self._disk.check("write", path)
        inode.write(len(inode.data), data)
        if sync:
            self._disk.sync(path)

    def rename(self, old_path: str, new_path: str) -> None:
        old_path, new_path = self._normalize_path(old_path), self._normalize_path(new_path)
        self._disk.check("rename", old_path)
        if self._disk.has_dir(old_path):
            self._rename_dir(old_path, new_path)
            return
        inode = self._disk.inode(old_path)
        if not self._disk.has_dir(posixpath.dirname(new_path)):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), new_path)

        def change(names: dict[str, Inode], dirs: dict[str, None]) -> None:
            names.pop(old_path, None)
            names[new_path] = inode

        self._disk.change_names(posixpath.dirname(new_path), change)

    def _rename_dir(self, old_path: str, new_path: str) -> None:
        if self._disk.has_file(new_path) or (self._disk.has_dir(new_path) and self._disk.children(new_path)):
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), new_path)

        def change(names: dict[str, Inode], dirs: dict[str, None]) -> None:
            for mapping in (names, dirs):
                for path in [path for path in mapping if path == old_path or path.startswith(old_path + "/")]:
                    mapping[new_path + path[len(old_path) :]] = mapping.pop(path)  # type: ignore[assignment]

        self._disk.change_names(posixpath.dirname(new_path), change)

    def remove(self, path: str) -> None:
        path = self._normalize_path(path)
        self._disk.inode(path)
        self._disk.check("remove", path)
        self._disk.change_names(posixpath.dirname(path), lambda names, dirs: names.pop(path, None))

    def remove_tree(self, path: str) -> None:
        path = self._normalize_path(path)
        if not self._disk.has_dir(path):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        self._disk.check("remove", path)

        def change(names: dict[str, Inode], dirs: dict[str, None]) -> None:
            for mapping in (names, dirs):
                for name in [name for name in mapping if name == path or name.startswith(path + "/")]:
                    del mapping[name]

        self._disk.change_names(posixpath.dirname(path), change)

    def sync_dir(self, path: str) -> None:
        path = self._normalize_path(path)
        self._disk.children(path)
        self._disk.sync_dir(path)

    def size(self, path: str) -> int:
        return len(self._disk.inode(self._normalize_path(path)).data)

    def space(self, path: str) -> tuple[int, int]:
        return 0 if self._disk.full else self._disk.free_bytes, DISK_BYTES
