"""Blocking queries: runs a read again whenever its rows change, until its index passes the requested one.

The rules are those of Consul 1.10 (`docs/internals/rpc.md#blocking-queries`). Nothing here knows what is read.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import TypeVar

from pyconsul_agent.env.deadlines import Deadlines
from pyconsul_agent.env.pacing import WakeQueue, paced
from pyconsul_agent.record import MutableRecord, Record, fill
from pyconsul_agent.server.consistency import Consistency
from pyconsul_agent.state.rights import RightsBasis, no_basis
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.base import Duration, duration, seconds
from pyconsul_agent.structs.requests import LOST_INDEX_WAIT_S, QueryMeta, QueryOptions
from pyconsul_agent.structs.slices import Steps, rows_in

JITTER_FRACTION = 16
AFTER_RESTORE_S = 60.0
"""For so long after a restore, a query with an index that is gone waits only `LOST_INDEX_WAIT_S`."""

ReplyT = TypeVar("ReplyT", bound=QueryMeta)


class Waits(Record):
    """How long blocking queries wait that do not say (`default_query_time`), and at most (`max_query_time`)."""

    default_s: float = 300.0
    max_s: float = 600.0


USUAL_WAITS = Waits()


def wait_s(options: QueryOptions, draw: random.Random, waits: Waits = USUAL_WAITS) -> float:
    """How long a blocking query may take, jitter included."""
    asked = seconds(options.max_query_time)
    wait = waits.default_s if asked <= 0 else min(asked, waits.max_s)
    return wait + draw.random() * wait / JITTER_FRACTION


class Threshold(MutableRecord):
    """The index that an answer must pass. Pure: the whole decision whether to go on waiting."""

    index: int
    _absent: bool = False

    def passed(self, index: int, found: bool) -> bool:
        """Whether an answer with this index ends the wait.

        Once the query has waited on an absent row, an answer that it is still not there raises the bar to its own
        index: writes to other rows move the index of an absent row, and would wake its watcher for nothing. A row that
        went away ends the wait.
        """
        if not found and self._absent and index > self.index:
            self.index = index
        self._absent = not found
        return index > self.index


class _Sleeper:
    """A blocked read. `done` is True when something it looked at has changed, False when its time is over."""

    __slots__ = ("_queue", "_rows", "done")

    def __init__(self, queue: WakeQueue, rows: int = 0) -> None:
        self._rows = rows
        self._queue: WakeQueue | None = queue
        self.done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    def __call__(self) -> None:
        queue, self._queue = self._queue, None
        if queue is not None:
            queue.wake(self._wake, self._rows)

    def _wake(self) -> None:
        if not self.done.done():
            self.done.set_result(True)

    def late(self) -> None:
        """As `_wake`, when the time is over."""
        if not self.done.done():
            self.done.set_result(False)


class Blocking:
    """Runs reads against the local store, and fills in what every reply tells.

    Whether this server may answer was settled before (`server/consistency.py`); here only the reads that have waited
    are proven anew. `basis` tells what the rights of a secret follow from: a wait ends when that has changed, so
    that the guard judges its caller again. `applied` is the index up to which the log is in the store.
    """

    def __init__(
        self,
        store: Store,
        consistency: Consistency,
        draw: random.Random,
        *,
        waits: Waits = USUAL_WAITS,
        basis: Callable[[str], RightsBasis] = no_basis,
        applied: Callable[[], int] = lambda: 0,
    ) -> None:
        self._applied = applied
        self._restored_until = 0.0
        store.on_replaced = self._restored
        self._basis = basis
        self._store = store
        self._consistency = consistency
        self._leadership = consistency.leadership
        self._draw = draw
        self._waits = waits
        self._deadlines = Deadlines()
        self._wakes = WakeQueue()

    async def run(
        self,
        options: QueryOptions,
        query: Callable[[WatchSet], ReplyT | Steps[ReplyT]],
        *,
        found: Callable[[ReplyT], bool] = lambda reply: True,
    ) -> ReplyT:
        """Answer `query`, which reads the store, notes in its WatchSet what it looked at, and sets the index.

        It makes a new reply each time: what is known of the leader is filled in. A large one comes in slices.

        Returns at once unless `options.min_query_index` is set and not yet passed. `found` tells an answer about
        something that is not there (see `Threshold`). Raises RPCError when consistency cannot be had, and what `query`
        raises.
        """
        reply: ReplyT | Steps[ReplyT]
        if options.min_query_index <= 0:
            reply = query(WatchSet())
            return self.finish(reply if isinstance(reply, QueryMeta) else await paced(reply))
        threshold = Threshold(options.min_query_index)
        deadline = self.deadline(options)
        waits, basis = True, self._basis(options.token)
        while True:
            generation = self._store.generation
            watch, is_outdated = WatchSet(), False
            reply = query(watch)
            if not isinstance(reply, QueryMeta):
                reply, is_outdated = await self._in_slices(reply, watch)
            if threshold.passed(max(1, reply.index), found(reply)) or not waits or self._basis(options.token) != basis:
                return self.finish(reply)
            if max(1, reply.index, basis.changed_at) < options.min_query_index <= self._restored_index():
                deadline = min(deadline, asyncio.get_running_loop().time() + LOST_INDEX_WAIT_S)
            if basis.watch is not None:
                watch.include(basis.watch)
            sleeper = _Sleeper(self._wakes, rows_in(reply))
            token = self._store.watchers.register(watch, sleeper)
            if token is None:
                return self.finish(reply)
            if is_outdated or self._store.generation != generation:
                sleeper()
            del watch, reply  # thousands may sleep, and each would keep the rows of its time
            instant = self._deadlines.add(sleeper, deadline)
            try:
                waits = await sleeper.done and asyncio.get_running_loop().time() < deadline
            finally:
                self._store.watchers.unregister(token)
                self._deadlines.remove(sleeper, instant)
            if self._store.generation != generation:
                waits = False
            else:
                await self._consistency.before(options)

    def _restored_index(self) -> int:
        """Up to which index a watcher may hold an answer that a restore has taken back; 0 when none was lately.

        compat: Consul ends only the queries that wait at that moment; one that comes just after it sleeps.
        """
        return self._applied() if asyncio.get_running_loop().time() < self._restored_until else 0

    def _restored(self) -> None:
        self._restored_until = asyncio.get_running_loop().time() + AFTER_RESTORE_S

    def deadline(self, options: QueryOptions) -> float:
        """Until when a read that begins now may wait, by the loop's clock."""
        return asyncio.get_running_loop().time() + wait_s(options, self._draw, self._waits)

    async def sleep(self, options: QueryOptions, watch: WatchSet, deadline: float, ends: Callable[[], None]) -> bool:
        """One wait, for a read that `run` cannot do; whether it may wait again. Raises RPCError as `run` does.

        `ends` is called once: in the first commit that touches `watch`, or else at the deadline.
        """
        sleeper, has_ended = _Sleeper(self._wakes), False

        def touched() -> None:
            nonlocal has_ended
            if not has_ended:
                has_ended = True
                ends()
                sleeper()

        if (token := self._store.watchers.register(watch, touched)) is None:
            return False
        instant = self._deadlines.add(sleeper, deadline)
        try:
            waits = await sleeper.done and asyncio.get_running_loop().time() < deadline
        finally:
            self._store.watchers.unregister(token)
            self._deadlines.remove(sleeper, instant)
        if not has_ended:
            ends()
        await self._consistency.before(options)
        return waits

    async def _in_slices(self, steps: Steps[ReplyT], watch: WatchSet) -> tuple[ReplyT, bool]:
        """The reply, and whether what it was made of has changed meanwhile."""
        with self._store.watchers.journal() as commits:
            reply = await paced(steps)
        return reply, any(changes.meets(watch) for changes in commits)

    def finish(self, reply: ReplyT) -> ReplyT:
        """The reply, which nobody else has yet, with its index at least 1 and what is known of the leader."""
        leads = self._leadership.is_leader
        fill(
            reply,
            index=max(1, reply.index),
            last_contact=Duration(0) if leads else duration(self._leadership.last_contact_s or 0.0),
            known_leader=leads or bool(self._leadership.leader_address),
        )
        return reply
