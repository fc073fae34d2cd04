"""The container behind the caches of the read path (docs/internals/caches.md).

It only decides what is worth keeping. Each user checks for itself whether an entry is still valid.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Hashable
from typing import Generic, TypeVar

KeyT = TypeVar("KeyT", bound=Hashable)
ValueT = TypeVar("ValueT")

MIB = 1024 * 1024
IDLE_S = 60.0
"""An entry expires when it has not been used for between one and two of these intervals."""
ENTRY_BYTES = 1024
"""The approximate overhead of an entry, which is added to the size that its user reports."""


class _Entry(Generic[ValueT]):
    __slots__ = ("is_used", "size", "value")

    def __init__(self, value: ValueT, size: int) -> None:
        self.value = value
        self.size = size
        self.is_used = True


class ReadCache(Generic[KeyT, ValueT]):
    """A least-recently-used cache that is bounded in bytes, and that releases idle entries.

    Ask `admits` before adding a key, so that requests that never repeat do not evict those that do.
    """

    def __init__(self, bytes_max: int, *, may_restart: bool = False) -> None:
        """With `may_restart`, one request may ask twice in a row, as when a fast path falls back. That counts once."""
        self._may_restart = may_restart
        self._just_seen: int | None = None
        self._bytes_max = bytes_max
        self._entries: OrderedDict[KeyT, _Entry[ValueT]] = OrderedDict()
        self._seen: set[int] = set()
        """The hashes of recent keys. It can hold as many as the cache could hold entries."""
        self._timer: asyncio.TimerHandle | None = None
        self.size = 0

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
        """Record a request for a missing key, and return whether it was requested before."""
        fingerprint = hash(key)
        just_seen, self._just_seen = self._just_seen, None
        if fingerprint in self._seen:
            return not (self._may_restart and fingerprint == just_seen)
        self._just_seen = fingerprint
        if len(self._seen) * ENTRY_BYTES >= self._bytes_max:
            self._seen.clear()
        self._seen.add(fingerprint)
        return False

    def put(self, key: KeyT, value: ValueT, size: int) -> None:
        """Add or replace an entry of about `size` bytes. One that would displace most other entries is not kept."""
        if (replaced := self._entries.pop(key, None)) is not None:
            self.size -= replaced.size
        size += ENTRY_BYTES
        if size > self._bytes_max // 2:
            return
        self._entries[key] = _Entry(value, size)
        self.size += size
        while self.size > self._bytes_max:
            self.size -= self._entries.popitem(last=False)[1].size
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(IDLE_S, self._expire)

    def clear(self) -> None:
        """Remove all entries, and cancel the timer."""
        self._entries.clear()
        self.size = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _expire(self) -> None:
        while self._entries and not next(iter(self._entries.values())).is_used:
            self.size -= self._entries.popitem(last=False)[1].size
        for entry in self._entries.values():
            entry.is_used = False
        self._timer = asyncio.get_running_loop().call_later(IDLE_S, self._expire) if self._entries else None
