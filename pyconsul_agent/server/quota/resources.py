"""Measures a server's free disk and memory, and estimates how much more state they can take."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator

from pyconsul_agent.env.base import Files
from pyconsul_agent.record import Record
from pyconsul_agent.structs.operator import Headroom

MIB = 1024 * 1024
DISK_RESERVE_BYTES = 32 * MIB
"""The disk space that is left for deletions, health updates and the log between two snapshots."""
DISK_BYTES_PER_STATE_BYTE = 4
"""New state is stored in the log, in the two snapshots that are kept, and in the one that is being written."""
MEMORY_RESERVE_BYTES_MAX = 64 * MIB
MEMORY_BYTES_PER_STATE_BYTE = 2
"""New state is also in the request, the log's tail and the history's tail for a while."""
CGROUP_ROOT = "/sys/fs/cgroup"
CGROUP_V2_FILES = ("memory.max", "memory.current", ("active_file", "inactive_file"))
CGROUP_V1_FILES = ("memory.limit_in_bytes", "memory.usage_in_bytes", ("total_active_file", "total_inactive_file"))


class MemoryUsage(Record):
    """A memory limit, and how much of it is in use and cannot be reclaimed."""

    limit_bytes: int
    used_bytes: int

    @property
    def reserve_bytes(self) -> int:
        """The memory that is left for requests and snapshots."""
        return min(self.limit_bytes // 5, MEMORY_RESERVE_BYTES_MAX)

    @property
    def spare_bytes(self) -> int:
        """The memory that is free beyond the reserve. It may be negative."""
        return self.limit_bytes - self.used_bytes - self.reserve_bytes


def read_memory(files: Files) -> MemoryUsage | None:
    """Return the tightest of the host's memory and this process's cgroup limits, or None if there is no /proc."""
    return min(_limits(files), key=lambda memory: memory.spare_bytes, default=None)


def _limits(files: Files) -> Iterator[MemoryUsage]:
    host = _parse_counters(_read(files, "/proc/meminfo"))
    if "MemAvailable:" in host:
        total_kib = host["MemTotal:"] + host.get("SwapTotal:", 0)
        yield MemoryUsage(total_kib * 1024, (total_kib - host["MemAvailable:"] - host.get("SwapFree:", 0)) * 1024)
    for line in _read(files, "/proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            yield from _cgroup_limits(files, CGROUP_ROOT, path, CGROUP_V2_FILES)
        elif "memory" in controllers.split(","):
            yield from _cgroup_limits(files, f"{CGROUP_ROOT}/memory", path, CGROUP_V1_FILES)


def _cgroup_limits(
    files: Files, root: str, path: str, names: tuple[str, str, tuple[str, str]]
) -> Iterator[MemoryUsage]:
    """Yield the limits of a cgroup and its ancestors. In a container, only the root may exist."""
    limit_file, usage_file, cache_counters = names
    while True:
        directory = root + path.rstrip("/")
        limit = _read(files, f"{directory}/{limit_file}").strip()
        if limit.isdecimal() and (usage := _read(files, f"{directory}/{usage_file}").strip()).isdecimal():
            counters = _parse_counters(_read(files, f"{directory}/memory.stat"))
            yield MemoryUsage(int(limit), int(usage) - sum(counters.get(name, 0) for name in cache_counters))
        if posixpath.dirname(path) == path:
            return
        path = posixpath.dirname(path)


def _read(files: Files, path: str) -> str:
    try:
        return files.read(path).decode(errors="replace")
    except OSError:  # this system has no such limit
        return ""


def _parse_counters(text: str) -> dict[str, int]:
    rows = (line.split() for line in text.splitlines())
    return {row[0]: int(row[1]) for row in rows if len(row) > 1 and row[1].isdecimal()}


class HeadroomEstimate:
    """Converts a server's free resources into the number of bytes by which its state can still grow."""

    def __init__(self) -> None:
        self._largest_snapshot_bytes = 0
        self._peak_used_bytes = 0

    def update(self, disk_free_bytes: int, memory: MemoryUsage | None, snapshot_bytes: int, log_bytes: int) -> Headroom:
        """Return the headroom. `log_bytes` is the size of the entries since the snapshot, which may all be growth."""
        # The next two snapshots must fit, because the older of the two that are kept may be much smaller.
        disk_bytes = disk_free_bytes - DISK_RESERVE_BYTES - 2 * (snapshot_bytes + log_bytes)
        headroom = Headroom(
            growth_bytes=disk_bytes // DISK_BYTES_PER_STATE_BYTE, resource="disk space", free_bytes=disk_free_bytes
        )
        if memory is None:
            return headroom
        memory_bytes = (
            memory.spare_bytes + self._reusable_bytes(memory, snapshot_bytes)
        ) // MEMORY_BYTES_PER_STATE_BYTE
        if memory_bytes >= headroom.growth_bytes:
            return headroom
        return Headroom(growth_bytes=memory_bytes, resource="memory", free_bytes=memory.limit_bytes - memory.used_bytes)

    def _reusable_bytes(self, memory: MemoryUsage, snapshot_bytes: int) -> int:
        """Return the memory that deleted rows have left to the process, but not to the operating system.

        Without this credit, a refusal might never end. It is limited to half of the reserve, in case fragmentation
        prevents the reuse.
        """
        self._largest_snapshot_bytes = max(self._largest_snapshot_bytes, snapshot_bytes)
        self._peak_used_bytes = max(self._peak_used_bytes, memory.used_bytes)
        deleted_bytes = self._largest_snapshot_bytes - snapshot_bytes
        returned_bytes = self._peak_used_bytes - memory.used_bytes
        return max(0, min(deleted_bytes - returned_bytes, memory.reserve_bytes // 2))
