"""Futures for a gossip core's pending joins, broadcasts, intents and queries, keyed by ID."""

from __future__ import annotations

import asyncio
from typing import Any

from pyconsul_agent.errors import NetError

POOL_STOPPED_ERROR = "gossip pool is stopped"

ResponseQueue = asyncio.Queue[tuple[str, bytes] | None]
"""A queue with (node, payload) for each response to a query. None marks the end."""


class PoolFutures:
    """The futures of one pool. Each waiter removes its own entry, except for joins, which are removed on completion."""

    def __init__(self) -> None:
        self.joins: dict[int, asyncio.Future[str | None]] = {}
        """The pending joins. Each result is None on success, or the error."""
        self.broadcasts: dict[int, asyncio.Future[bool]] = {}
        self.intents: dict[int, asyncio.Future[bool]] = {}
        """The pending intents. Each result is True if the broadcast timed out."""
        self.answers: dict[int, ResponseQueue] = {}

    def complete_join(self, number: int, error: str | None) -> None:
        """Complete a join's future."""
        _settle(self.joins.pop(number, None), error)

    def complete_broadcast(self, ticket: int, timed_out: bool) -> None:
        """Complete the future of a memberlist broadcast that was sent or has timed out."""
        _settle(self.broadcasts.get(ticket), timed_out)

    def complete_intent(self, ticket: int, timed_out: bool) -> None:
        """Complete the future of a serf intent that was sent or has timed out."""
        _settle(self.intents.get(ticket), timed_out)

    def deliver_response(self, number: int, response: tuple[str, bytes] | None) -> None:
        """Deliver a response to a query. None means that no more will follow."""
        if number in self.answers:
            self.answers[number].put_nowait(response)

    def stop(self) -> None:
        """Release all waiters, because the pool has stopped."""
        for join in self.joins.values():
            _settle(join, POOL_STOPPED_ERROR)
        for response_queue in self.answers.values():
            response_queue.put_nowait(None)
        for future in (*self.broadcasts.values(), *self.intents.values()):
            if not future.done():
                future.set_exception(NetError(POOL_STOPPED_ERROR))


def _settle(future: asyncio.Future[Any] | None, result: object) -> None:
    if future is not None and not future.done():
        future.set_result(result)
