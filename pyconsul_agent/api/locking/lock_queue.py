"""Queues the waiters for a lock within a process, so that only the first one sends requests.

Otherwise each waiter would have its own session and blocking query, and every release would wake them all.

A waiter leaves the queue as soon as it has acquired the lock, not when it releases it. The next waiter then waits in
Consul, like a waiter in another process. The queue therefore decides only who may ask: Consul alone grants the lock,
each holder has its own session and fencing token, and a holder that hangs or loses the lock holds up no queue. For the
same reason, it is always safe to skip the queue.

There is no mutex, which a fork or a signal handler could find locked. Each change is one atomic operation.
"""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Hashable
from contextlib import suppress
from typing import Self
from weakref import WeakValueDictionary
lazy import asyncio

from pyconsul_agent.api.caller import BlockingCaller, Caller
from pyconsul_agent.api.locking.contention import TURNS_PER_PAUSE
lazy from pyconsul_agent.aio.timeouts import timeout

POLL_S = 0.5
"""How often a queued waiter checks the clock and its client. A waiting thread can only be interrupted this often."""


class _Queue:
    """The waiters for one lock, in order of arrival."""

    def __init__(self) -> None:
        self.places: list[QueuePlace] = []
        self.turn_numbers = itertools.count(1)


_QUEUES: WeakValueDictionary[Hashable, _Queue] = WeakValueDictionary()
"""The queues that have waiters. If two threads create the same queue at once, both merely ask Consul."""

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_QUEUES.clear)  # the parent's other threads would never leave their queues


class QueuePlace:
    """One waiter's place in the queue for a lock, for the duration of a `with` block."""

    def __init__(self, caller: Caller, lock: Hashable) -> None:
        """Waiters share a queue if `lock` and their clients' connection settings are equal.

        All threads share one queue, but each event loop has its own: a blocking call could otherwise wait for a task of
        the loop that it blocks.
        """
        self._caller = caller
        self._thread_id = threading.get_ident()
        self._has_waited = False
        self._turn = _ThreadTurn() if isinstance(caller, BlockingCaller) else _TaskTurn()
        self._queue = _QUEUES.setdefault((caller.connection or caller, self._turn.loop, lock), _Queue())

    def __enter__(self) -> Self:
        self._queue.places.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        # Every waiter that leaves wakes the first one. If the first and second waiters leave at the same time, the
        # first may wake the second in vain, but the second then wakes the third.
        self._queue.places.remove(self)
        for first in self._queue.places[:1]:
            first._turn.give()

    async def wait(self, deadline: float) -> None:
        """Wait for this waiter's turn, for the deadline, or until the client is closed.

        In each case the waiter then asks Consul, which yields the lock or the precise error.
        """
        while not self._is_first() and not self._caller.is_closed():
            left_s = deadline - self._caller.now()
            if left_s <= 0:
                break
            if not self._has_waited and self._is_behind_own_thread():
                break
            self._has_waited = True
            await self._turn.wait(min(left_s, POLL_S))

    def count_turn(self) -> bool:
        """Count a turn that leaves no room for other processes, and return whether to pause for them first."""
        if not self._has_waited:
            return False
        turn_number = next(self._queue.turn_numbers)
        return turn_number % TURNS_PER_PAUSE == 0

    def _is_first(self) -> bool:
        return self._queue.places[0] is self

    def _is_behind_own_thread(self) -> bool:
        """Return whether waiting would block an earlier waiter, as in a signal handler that has interrupted it."""
        if self._turn.loop is not None:
            return False
        return any(place is not self and place._thread_id == self._thread_id for place in self._queue.places[:])


class _ThreadTurn:
    """Wakes a waiting thread.

    This is a bare lock because an interrupt can leave the inner lock of an `Event` held, which would block the waker.
    """

    loop = None

    def __init__(self) -> None:
        self._gate = threading.Lock()
        self._gate.acquire()

    def give(self) -> None:
        with suppress(RuntimeError):  # another waiter that left has already opened it
            self._gate.release()

    async def wait(self, seconds: float) -> None:
        self._gate.acquire(timeout=seconds)


class _TaskTurn:
    """Wakes a waiting task."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._event = asyncio.Event()

    def give(self) -> None:
        if not self.loop.is_closed():  # the garbage collector ends the tasks that a closed loop has left behind
            self._event.set()

    async def wait(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with timeout(seconds):
                await self._event.wait()
