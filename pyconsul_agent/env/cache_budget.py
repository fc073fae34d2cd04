"""The memory that all caches of an agent share (docs/internals/caches.md)."""

from __future__ import annotations

from operator import attrgetter
from typing import Protocol

MIB = 1024 * 1024
BUDGET_BYTES_MIN = 16 * MIB
BUDGET_BYTES_MAX = 256 * MIB

_SIZE = attrgetter("size")


class BudgetedCache(Protocol):
    """A cache whose entries take `size` bytes."""

    size: int

    def evict(self) -> None:
        """Remove at least one entry."""


class CacheBudget:
    """Bounds the total size of several caches. The largest one gives way, so a flood in one spares the others."""

    def __init__(self, bytes_max: int = BUDGET_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self.pinned_bytes = 0
        """The size of the entries that are in use, and that only their owners may remove."""
        self._caches: list[BudgetedCache] = []

    def register(self, cache: BudgetedCache) -> None:
        """Count a cache against the budget. It must call `trim` whenever it has grown."""
        self._caches.append(cache)

    @property
    def free_bytes(self) -> int:
        """How much can be added without an eviction."""
        used_bytes: int = sum(map(_SIZE, self._caches))
        return self.bytes_max - self.pinned_bytes - used_bytes

    @property
    def list_bytes_max(self) -> int:
        """How much of one encoded list is worth keeping. Its rows take several times as much."""
        return self.bytes_max // 10

    def pin(self, size: int) -> None:
        """Make room for `size` more bytes that cannot be evicted. A negative size gives them back."""
        self.pinned_bytes += size
        if size > 0:
            self.trim()

    def clear(self) -> None:
        """Evict all entries."""
        for cache in self._caches:
            while cache.size:
                cache.evict()

    def trim(self) -> None:
        """Evict entries until the caches fit."""
        while self.free_bytes < 0 and any(map(_SIZE, self._caches)):
            max(self._caches, key=_SIZE).evict()
