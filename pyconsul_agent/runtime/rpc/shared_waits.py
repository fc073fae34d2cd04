"""Merges an agent's identical blocking queries into one call to the servers.

The first caller makes the call. Callers that arrive while it is in flight, the *followers*, wait for it to end. They
then share the reply of a second, non-blocking call. A thousand watchers therefore cost the servers two calls.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Any

from pyconsul_agent.aio.deadlines import Deadlines
from pyconsul_agent.aio.inline import PendingResult
from pyconsul_agent.aio.pacing import WakeQueue
from pyconsul_agent.errors import NoLeader, RPCError, as_rpc_error
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.structs.requests import QueryOptions, is_cache_refresh, wait_s_of, with_wait, without_wait
from pyconsul_agent.wire import msgpack

Call = Callable[[Method[Any, Any], Any], Coroutine[Any, Any, Any]]

JITTER_FRACTION = 16


class _NoReply(Enum):
    """The action that a waiting caller takes when it is woken without a reply."""

    READ_NOW = auto()
    """The waiting caller should make its own non-blocking call."""
    KEEP_WAITING = auto()
    """The waiting caller should keep waiting, because the first caller was cancelled or timed out without a change."""


class _Waiter:
    """A caller that waits for an identical call in flight. `woken` receives the reply, NoLeader or a `_NoReply`."""

    __slots__ = ("woken",)

    def __init__(self) -> None:
        self.woken: PendingResult[Any] = PendingResult(asyncio.get_running_loop())

    def on_deadline(self) -> None:
        """Wake the waiting caller when its own timeout expires."""
        self.woken.set(_NoReply.READ_NOW)


class SharedBlockingQueries:
    """Wraps `call`, and merges identical blocking queries."""

    def __init__(self, call: Call, random: random.Random) -> None:
        self._call = call
        self._random = random
        self._waiters: dict[tuple[str, bytes], dict[_Waiter, None]] = {}
        """The additional callers that are waiting on each in-flight call."""
        self._deadlines = Deadlines()
        self._wake_queue = WakeQueue()

    def call(self, method: Method[Any, Any], request: Any) -> Coroutine[Any, Any, Any]:
        """Make a call, sharing it if it is a blocking query."""
        if method.is_shared and request.min_query_index:
            return self._blocking_call(method, request)
        return self._call(method, request)

    async def _blocking_call(self, method: Method[Any, Any], request: QueryOptions) -> Any:
        key = (method.name, msgpack.encode(request))
        now = asyncio.get_running_loop().time
        wait_s = wait_s_of(request)
        deadline = now() + wait_s
        while (waiters := self._waiters.get(key)) is not None:
            waiters[waiter := _Waiter()] = None
            deadline_slot = self._deadlines.add(waiter, deadline + self._random.random() * wait_s / JITTER_FRACTION)
            try:
                outcome = await waiter.woken
            finally:
                self._deadlines.remove(waiter, deadline_slot)
                del waiters[waiter]
            if isinstance(outcome, NoLeader):
                raise as_rpc_error(outcome)
            if not isinstance(outcome, _NoReply):
                return outcome
            if outcome is _NoReply.READ_NOW or now() >= deadline:
                return await self._call(method, without_wait(request))
            request = with_wait(request, deadline - now())
        waiters = self._waiters[key] = {}
        outcome = _NoReply.READ_NOW
        try:
            try:
                reply = await self._call(method, request)
            finally:
                del self._waiters[key]
            # A call that returns early with the same index indicates a restore, or servers with a shorter wait limit.
            # After a restore, a Consul server responds with the old state, and the next call would block on an index
            # that no longer exists. So read again, unless the caller is a cache, which does that itself.
            is_same_index = getattr(reply, "index", 0) == request.min_query_index
            must_reread = is_same_index and not is_cache_refresh(request)
            if is_same_index and now() >= deadline:
                outcome = _NoReply.KEEP_WAITING
            elif waiters or must_reread:
                # Followers must not get the first reply. The server may have computed it, a write may then have been
                # acknowledged, and a follower may have arrived after that write while the reply was still in transit.
                # It would miss a write that preceded its request. The second call starts after the last follower
                # joined. If it fails, each follower makes its own call.
                with suppress(RPCError):
                    outcome = await self._call(method, without_wait(request))
                    if must_reread:
                        reply = outcome
            return reply
        except NoLeader as error:
            # A call of their own would wait for a leader again, and a lock's holder would learn of the outage too late.
            if not request.allow_stale:
                outcome = error
            raise
        except asyncio.CancelledError:
            outcome = _NoReply.KEEP_WAITING
            raise
        except GeneratorExit:  # the loop is gone
            waiters = {}
            raise
        finally:
            for waiter in list(waiters):
                self._wake_queue.wake(partial(waiter.woken.set, outcome))
