"""The container behind the caches of the read path (docs/internals/caches.md).

It only decides what is worth keeping. Each user checks for itself whether an entry is still valid.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Hashable

from pyconsul_agent.budget.cache_budget import CacheBudget

IDLE_S = 60.0
"""An entry expires when it has not been used for between one and two of these intervals."""
ENTRY_OVERHEAD_BYTES = 1024
"""The approximate overhead of an entry, which is added to the size that its user reports."""
BUDGET_BYTES_PER_RECENT_KEY = 8192
RECENT_KEYS_MIN = 16
"""Remembering that a key was requested takes about 80 bytes, so this adds a hundredth to the budget."""
RECENT_S = 180.0
"""The interval at which requested keys are forgotten. An entry for a rarer request would expire before its use."""


class _Entry[ValueT]:
    __slots__ = ("is_used", "size", "value")

    def __init__(self, value: ValueT, size: int) -> None:
        self.value = value
        self.size = size
        self.is_used = True


class ReadCache[KeyT: Hashable, ValueT]:
    """A least-recently-used cache that is bounded by a shared budget, and that releases idle entries.

    Ask `admits` before adding a key, so that requests that never repeat do not evict those that do.
    With `may_restart`, one request may ask twice in a row, as when a shortcut falls back. That counts once.
    """

    def __init__(self, budget: CacheBudget, *, may_restart: bool = False) -> None:
        self._budget = budget
        self._recent_keys_max = max(budget.bytes_max // BUDGET_BYTES_PER_RECENT_KEY, RECENT_KEYS_MIN)
        self._may_restart = may_restart
        self._entries: OrderedDict[KeyT, _Entry[ValueT]] = OrderedDict()
        self._recent_hashes: set[int] = set()
        self._forget_hashes_at = 0.0
        self._last_new_hash: int | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.size = 0
        budget.register(self)

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: KeyT) -> ValueT | None:
        """Return the value for `key` and mark it as used, or return None."""
        entry = self._entries.get(key)
        if entry is None:
            return None
        entry.is_used = True
        self._entries.move_to_end(key)
        return entry.value

    def admits(self, key: KeyT) -> bool:
        """Record a request for a missing key, and return whether it was requested recently."""
        now = asyncio.get_running_loop().time()
        if now >= self._forget_hashes_at:
            self._recent_hashes.clear()
            self._forget_hashes_at = now + RECENT_S
        fingerprint = hash(key)
        last_new_hash, self._last_new_hash = self._last_new_hash, None
        if fingerprint in self._recent_hashes:
            return not (self._may_restart and fingerprint == last_new_hash)
        if len(self._recent_hashes) >= self._recent_keys_max:
            self._recent_hashes.clear()
        self._recent_hashes.add(fingerprint)
        self._last_new_hash = fingerprint
        return False

    def put(self, key: KeyT, value: ValueT, size: int) -> None:
        """Add or replace an entry of about `size` bytes. One that would displace most other entries is not kept."""
        if key in self._entries:
            self._remove(key)
        size += ENTRY_OVERHEAD_BYTES
        if size > self._budget.bytes_max // 2:
            return
        self._entries[key] = _Entry(value, size)
        self.size += size
        self._budget.trim()
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(IDLE_S, self._expire_idle)

    def evict(self) -> None:
        """Remove the least recently used entry."""
        self._remove(next(iter(self._entries)))

    def clear(self) -> None:
        """Remove all entries, and cancel the timer."""
        for key in list(self._entries):
            self._remove(key)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _remove(self, key: KeyT) -> None:
        self.size -= self._entries.pop(key).size

    def _expire_idle(self) -> None:
        while self._entries and not next(iter(self._entries.values())).is_used:
            self.evict()
        for entry in self._entries.values():
            entry.is_used = False
        self._timer = asyncio.get_running_loop().call_later(IDLE_S, self._expire_idle) if self._entries else None
