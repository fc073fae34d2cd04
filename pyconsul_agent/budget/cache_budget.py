"""The memory that all caches of an agent share (docs/internals/caches.md)."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Protocol

MIB = 1024 * 1024
BUDGET_BYTES_MIN = 16 * MIB
BUDGET_BYTES_MAX = 256 * MIB
REPLIES_SHARE = 0.75
REPLIES_BYTES_WANTED = 48 * MIB
"""The agent's cached replies get their share of the budget, and at least this much if it fits."""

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
        self.replies_bytes = 0
        """The size of the agent's cached replies. Applications rely on them, so no other cache can evict them."""
        self.loan_bytes_max = 0
        """How far those replies may exceed their share, by using memory that large reads could otherwise have."""
        self.on_loan_changed: Callable[[], None] = lambda: None
        self._caches: list[BudgetedCache] = []

    def register(self, cache: BudgetedCache) -> None:
        """Count a cache against the budget. It must call `trim` whenever it has grown."""
        self._caches.append(cache)

    @property
    def free_bytes(self) -> int:
        """How much can be added without an eviction."""
        used_bytes: int = sum(map(_SIZE, self._caches))
        if self.replies_bytes:
            used_bytes += self.replies_bytes - self.loan_bytes
        return self.bytes_max - self.pinned_bytes - used_bytes

    @property
    def list_bytes_max(self) -> int:
        """How much of one encoded list is worth keeping. Its rows take several times as much."""
        return self.bytes_max // 10

    @property
    def replies_bytes_max(self) -> int:
        """The limit of `replies_bytes`."""
        share_bytes = self._replies_share_bytes
        return max(share_bytes, min(REPLIES_BYTES_WANTED, share_bytes + self.loan_bytes_max))

    @property
    def loan_bytes(self) -> int:
        """How far the agent's cached replies exceed their share."""
        return max(self.replies_bytes - self._replies_share_bytes, 0)

    @property
    def _replies_share_bytes(self) -> int:
        return int(REPLIES_SHARE * self.bytes_max)

    def add_replies(self, size: int) -> None:
        """Count `size` more bytes of the agent's cached replies. A negative size gives them back."""
        self.replies_bytes += size
        self.on_loan_changed()
        if size > 0:
            self.trim()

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
