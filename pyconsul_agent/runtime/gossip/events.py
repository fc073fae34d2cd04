"""Subscriptions to the events of a gossip pool, one bounded queue each."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable

from pyconsul_agent.serf.effects import QueryReceived
from pyconsul_agent.structs.member import MemberEvent, UserEvent

EVENTS_MAX = 8192
"""The maximum number of queued events per subscriber. Beyond it, the oldest are dropped and a warning is logged."""

PoolEvent = MemberEvent | UserEvent | QueryReceived


class Subscription:
    """An async iterator over a pool's events from the time of subscribing, oldest first. It stops with the pool."""

    def __init__(self, on_close: Callable[[Subscription], None]) -> None:
        self._events: deque[PoolEvent] = deque()
        self._wake = asyncio.Event()
        self._closed = False
        self._on_close = on_close
        self.dropped = 0

    def put(self, event: PoolEvent) -> bool:
        """Queue an event from the pool. Return False if an older event was dropped to make room."""
        has_room = len(self._events) < EVENTS_MAX
        if not has_room:
            self._events.popleft()
            self.dropped += 1
        self._events.append(event)
        self._wake.set()
        return has_room

    def close(self) -> None:
        """End the subscription. Queued events can still be read."""
        if self._closed:
            return
        self._closed = True
        self._wake.set()
        self._on_close(self)

    def __aiter__(self) -> AsyncIterator[PoolEvent]:
        return self

    async def __anext__(self) -> PoolEvent:
        while not self._events:
            if self._closed:
                raise StopAsyncIteration
            self._wake.clear()
            await self._wake.wait()
        return self._events.popleft()
