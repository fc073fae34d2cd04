"""Computes how large a state one server can hold. Does no I/O."""

from __future__ import annotations

from pyconsul_agent.budget.cache_budget import MIB
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.operator import Headroom

QUOTA_KEY = "limits.state_max_bytes"
QUOTA_OFF = -1
DISK = "disk space"
MEMORY = "memory"
CONFIGURED = "configured quota"
DISK_RESERVE_BYTES_MAX = 32 * MIB
"""The disk space that is left for deletions, health updates and the log. It is at most a quarter of the disk."""
DISK_BYTES_PER_STATE_BYTE = 4
"""New state is stored in the log, in the two snapshots that are kept, and in the one that is being written."""


class Measurement(Record, kw_only=True):
    """A server's data and disk after it has applied the entry at `index`."""

    index: int = 0
    state_bytes: int = 0
    stored_bytes: int = 0
    """The size of the newest snapshot and of the log after it."""
    disk: tuple[int, int] | None = None
    """The free and the total bytes, if the file system reports them."""

    @property
    def next_snapshot_bytes(self) -> int:
        """About the most that a snapshot would take now."""
        return min(self.state_bytes, self.stored_bytes)


def headroom_of(measurement: Measurement, configured_bytes: int, default_bytes: int | None) -> Headroom | None:
    """Return a server's lowest limit, or None if it has none. `default_bytes` is what its memory allows."""
    if configured_bytes == QUOTA_OFF:
        return None
    limits = []
    if configured_bytes:
        limits.append((configured_bytes, CONFIGURED, configured_bytes - measurement.state_bytes))
    elif default_bytes is not None:
        limits.append((default_bytes, MEMORY, default_bytes - measurement.state_bytes))
    if measurement.disk is not None:
        free_bytes, total_bytes = measurement.disk
        # The next two snapshots must fit, because the older of the two that are kept may be much smaller.
        spare_bytes = free_bytes - min(DISK_RESERVE_BYTES_MAX, total_bytes // 4) - 2 * measurement.next_snapshot_bytes
        limits.append((measurement.state_bytes + spare_bytes // DISK_BYTES_PER_STATE_BYTE, DISK, free_bytes))
    if not limits:
        return None
    limit_bytes, resource, free_bytes = min(limits)
    return Headroom(
        limit_bytes=max(limit_bytes, 1),
        growth_bytes=limit_bytes - measurement.state_bytes,
        resource=resource,
        free_bytes=free_bytes,
        index=measurement.index,
    )
