"""Merges an agent's equal blocking queries into one call to the servers.

The first one makes the call. Those that come while it is under way only wait for its end. Its reply may have been
computed before they asked, so they are given that of a second call, which begins after the last of them came and does
not block. A thousand watchers cost the servers two calls.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Any

from pyconsul_agent.env.deadlines import Deadlines
from pyconsul_agent.env.inline import Pending
from pyconsul_agent.env.pacing import WakeQueue
from pyconsul_agent.errors import RPCError
from pyconsul_agent.record import replace
from pyconsul_agent.structs.base import Duration, duration, seconds
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.structs.requests import WAIT_DEFAULT, QueryOptions
from pyconsul_agent.wire import msgpack

Call = Callable[[Method[Any, Any], Any], Coroutine[Any, Any, Any]]

JITTER_FRACTION = 16


class _NoReply(Enum):
    """What a follower does when it is woken without a reply."""

    READ_NOW = auto()
    """Make its own call, without blocking."""
    KEEP_WAITING = auto()
    """Wait for the rest of its time: the first caller was cancelled, or timed out without a change."""


class _Follower:
    """`woken` is the reply; or True when it is to read for itself, False when the first one has left without news."""

    __slots__ = ("woken",)

    def __init__(self) -> None:
        self.woken: Pending[Any] = Pending(asyncio.get_running_loop())

    def late(self) -> None:
        """Its own wait is over."""
        self.woken.set(_NoReply.READ_NOW)


class SharedWaits:
    """In front of `call`."""

    def __init__(self, call: Call, draw: random.Random) -> None:
        self._call = call
        self._draw = draw
        self._followers: dict[tuple[str, bytes], dict[_Follower, None]] = {}
        """By the call that is under way."""
        self._deadlines = Deadlines()
        self._wakes = WakeQueue()

    def call(self, method: Method[Any, Any], request: Any) -> Coroutine[Any, Any, Any]:
        """As the `call` behind it."""
        if method.is_shared and request.min_query_index:
            return self._blocking(method, request)
        return self._call(method, request)

    async def _blocking(self, method: Method[Any, Any], request: QueryOptions) -> Any:
        key, now = (method.name, msgpack.encode(request)), asyncio.get_running_loop().time
        wait_s = seconds(request.max_query_time if request.max_query_time > 0 else WAIT_DEFAULT)
        deadline = now() + wait_s
        while (followers := self._followers.get(key)) is not None:
            followers[follower := _Follower()] = None
            instant = self._deadlines.add(follower, deadline + self._draw.random() * wait_s / JITTER_FRACTION)
            try:
                outcome = await follower.woken
            finally:
                self._deadlines.remove(follower, instant)
                del followers[follower]
            if not isinstance(outcome, _NoReply):
                return outcome
            if outcome is _NoReply.READ_NOW or now() >= deadline:
                return await self._call(method, _at_once(request))
            request = replace(request, max_query_time=duration(deadline - now()) or Duration(1))
        followers = self._followers[key] = {}
        outcome = _NoReply.READ_NOW
        try:
            try:
                reply = await self._call(method, request)
            finally:
                del self._followers[key]
            # One that ends early with the same index tells of a restore, or of servers that wait less long.
            has_news = getattr(reply, "index", 0) != request.min_query_index or now() < deadline
            if not has_news:
                outcome = _NoReply.KEEP_WAITING
            elif followers:
                with suppress(RPCError):  # each of them meets it again
                    outcome = await self._call(method, _at_once(request))
            return reply
        except asyncio.CancelledError:
            outcome = _NoReply.KEEP_WAITING
            raise
        except GeneratorExit:  # the loop is gone
            followers = {}
            raise
        finally:
            for follower in list(followers):
                self._wakes.wake(partial(follower.woken.set, outcome))


def _at_once(request: QueryOptions) -> QueryOptions:
    return replace(request, min_query_index=0, max_query_time=Duration(0))
