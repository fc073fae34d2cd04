"""A short-lived cache for results that are shared by all watchers woken by the same change."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable

from pyconsul_agent.aio.pacing import Pacer
from pyconsul_agent.budget.cache_budget import CacheBudget

TTL_S = 5.0
ENTRIES_MAX = 1024


class ShortLivedCache[KeyT, ValueT]:
    """A cache that is bounded by time and by a shared budget. Its older entries get an eighth of that."""

    def __init__(self, budget: CacheBudget) -> None:
        self._budget = budget
        self._entries: OrderedDict[KeyT, tuple[ValueT, int, float]] = OrderedDict()
        """The value, size and expiry time of each entry, oldest first."""
        self._timer: asyncio.TimerHandle | None = None
        self._keys_in_progress: dict[KeyT, asyncio.Event] = {}
        """The keys whose values are being computed, at most one per caller of `get_or_compute`."""
        self._pacer = Pacer()
        self.size = 0
        budget.register(self)

    def __contains__(self, key: KeyT) -> bool:
        return key in self._entries or key in self._keys_in_progress

    def get(self, key: KeyT) -> ValueT | None:
        """Return the cached value, or None."""
        entry = self._entries.get(key)
        return None if entry is None else entry[0]

    def put(self, key: KeyT, value: ValueT, size: int) -> ValueT:
        """Keep `value` for `TTL_S`, and return it."""
        loop = asyncio.get_running_loop()
        if key in self._entries:
            self.size -= self._entries.pop(key)[1]
        while self._entries and (self.size + size > self._budget.bytes_max // 8 or len(self._entries) >= ENTRIES_MAX):
            self.evict()
        self._entries[key] = (value, size, loop.time() + TTL_S)
        self.size += size
        self._budget.trim()
        self._timer = self._timer or loop.call_later(TTL_S, self._expire)
        return value

    async def get_or_compute(
        self, key: KeyT, compute: Callable[[], Awaitable[ValueT]], size: Callable[[ValueT], int]
    ) -> ValueT:
        """Return the cached value, computing it only once for concurrent callers.

        If the computing caller fails or is cancelled, the next takes over.
        """
        while (value := self.get(key)) is None and (done := self._keys_in_progress.get(key)) is not None:
            await done.wait()
            await self._pacer.wait_turn()  # there may be hundreds of waiters, and each has to process the value
        if value is not None:
            return value
        done = self._keys_in_progress[key] = asyncio.Event()
        try:
            new_value = await compute()
        finally:
            del self._keys_in_progress[key]
            done.set()
        return self.put(key, new_value, size(new_value))

    def clear(self) -> None:
        """Remove all entries and cancel the timer."""
        self._entries.clear()
        self.size = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def evict(self) -> None:
        """Remove the oldest entry."""
        self.size -= self._entries.popitem(last=False)[1][1]

    def _expire(self) -> None:
        loop = asyncio.get_running_loop()
        while self._entries and next(iter(self._entries.values()))[2] <= loop.time():
            self.evict()
        self._timer = loop.call_later(TTL_S, self._expire) if self._entries else None
