"""Blocking queries: runs a read again whenever its rows change, until its index passes the requested one.

The rules are those of Consul 1.10 (`docs/internals/rpc.md#blocking-queries`). This module does not know what is read.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

from pyconsul_agent.aio.deadlines import Deadlines
from pyconsul_agent.aio.pacing import WakeQueue, run_paced
from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.budget.large_reads import current_reader, reserve
from pyconsul_agent.errors import Retryable
from pyconsul_agent.primitives.record import MutableRecord, Record, set_frozen_fields
from pyconsul_agent.server.reads.consistency import Consistency
from pyconsul_agent.server.reads.query_cache import QueryCache
from pyconsul_agent.state.rights import PermissionBasis, empty_basis
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.system import restore_index
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.base import Duration, duration, seconds
from pyconsul_agent.structs.requests import LOST_INDEX_WAIT_S, IndexedDirEntries, QueryMeta, QueryOptions
from pyconsul_agent.structs.slices import Steps, count_rows

JITTER_FRACTION = 16
POST_RESTORE_WINDOW_S = 60.0
"""For how long any applied index may be lost after the state was replaced.

This covers the restores that leave no restore index, because their leader runs Consul.
"""
STORED_ROW_BYTES = 32
BUILT_ROW_BYTES = 160
"""The memory of a reply for each row that it shares with the store, and for each name or joined row that it builds."""


class QueryTimeLimits(Record):
    """The default (`default_query_time`) and maximum (`max_query_time`) wait of blocking queries."""

    default_s: float = 300.0
    max_s: float = 600.0


DEFAULT_TIME_LIMITS = QueryTimeLimits()


def wait_s(options: QueryOptions, rng: random.Random, waits: QueryTimeLimits = DEFAULT_TIME_LIMITS) -> float:
    """Return how long a blocking query may wait, including jitter."""
    requested_s = seconds(options.max_query_time)
    wait = waits.default_s if requested_s <= 0 else min(requested_s, waits.max_s)
    return wait + rng.random() * wait / JITTER_FRACTION


class IndexThreshold(MutableRecord):
    """The index that a reply must exceed for a blocking query to return."""

    index: int
    _absent: bool = False

    def is_exceeded_by(self, index: int, found: bool) -> bool:
        """Return whether a reply with this index ends the wait.

        Writes to other rows raise the index of a missing row, and would wake its watcher needlessly. So if the row was
        missing and still is, the threshold rises to the new index. The deletion of a row does end the wait.

        A row that is missing at a lower index does not count. This server may lag behind the one that showed the row to
        the watcher, and may then apply its creation and its deletion together.
        """
        if not found and self._absent and index > self.index:
            self.index = index
        self._absent = not found and index >= self.index
        return index > self.index


class _BlockedRead:
    """A blocked read. `done` becomes True when something that it read changes, and False when it times out."""

    __slots__ = ("_queue", "_rows", "done")

    def __init__(self, queue: WakeQueue, rows: int = 0) -> None:
        self._rows = rows
        self._queue: WakeQueue | None = queue
        self.done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    def __call__(self) -> None:
        queue, self._queue = self._queue, None
        if queue is not None:
            # This runs during a commit, before its writer is resumed. The writer's response goes first, so that its
            # latency does not include the queries of every watcher.
            queue.wake_soon(self._wake, self._rows)

    def _wake(self) -> None:
        if not self.done.done():
            self.done.set_result(True)

    def on_deadline(self) -> None:
        """Wake the read because it has timed out."""
        if not self.done.done():
            self.done.set_result(False)


class _Restores:
    """Tells which indexes a snapshot restore may have undone. `applied_index` returns the last applied index.

    A watcher may be between two requests when the restore happens. Its next request has an index from the old state,
    and would block although its data is outdated. compat: Consul ends only the queries that are waiting at the time of
    the restore.
    """

    def __init__(self, store: Store, applied_index: Callable[[], int]) -> None:
        self._store = store
        self._applied_index = applied_index
        self._recent_until = 0.0
        store.on_replaced.append(self._on_restore)

    def may_have_undone(self, index: int, reply: QueryMeta, basis: PermissionBasis) -> bool:
        """Return whether a watcher's index may belong to a reply that a restore has undone."""
        if index == basis.changed_at:  # the guard reports this index for the current rows
            return False
        return max(1, reply.index) < index <= self._lost_index_max()

    def _lost_index_max(self) -> int:
        is_recent = asyncio.get_running_loop().time() < self._recent_until
        return self._applied_index() if is_recent else restore_index(self._store) - 1

    def _on_restore(self) -> None:
        self._recent_until = asyncio.get_running_loop().time() + POST_RESTORE_WINDOW_S


class BlockingQueries:
    """Runs reads against the local store, and fills in the query metadata of each reply.

    The dispatcher has already established that this server may serve the read (`server/reads/consistency.py`), so
    leadership is only verified again for reads that have blocked.

    `rights_basis` returns the state that a token's permissions depend on.
    A blocked read wakes when that state changes, so that the guard authorizes the caller again. `applied` returns the
    index of the last applied entry.
    """

    def __init__(
        self,
        store: Store,
        consistency: Consistency,
        random: random.Random,
        *,
        time_limits: QueryTimeLimits = DEFAULT_TIME_LIMITS,
        rights_basis: Callable[[str], PermissionBasis] = empty_basis,
        applied: Callable[[], int] = lambda: 0,
        caches_replies: bool = True,
        budget: CacheBudget | None = None,
    ) -> None:
        self.cache = QueryCache(store, budget or CacheBudget(), is_enabled=caches_replies)
        self._restores = _Restores(store, applied)
        self._rights_basis = rights_basis
        self._store = store
        self._consistency = consistency
        self._leadership = consistency.leadership
        self._random = random
        self._time_limits = time_limits
        self._deadlines = Deadlines()
        self._wake_queue = WakeQueue()

    def run[ReplyT: QueryMeta](
        self,
        options: QueryOptions,
        query: Callable[[WatchSet], ReplyT | Steps[ReplyT]],
        *,
        found: Callable[[ReplyT], bool] = lambda reply: True,
        keeps_index: bool = False,
    ) -> Coroutine[Any, Any, ReplyT]:
        """Run `query`, and repeat it after each relevant change until its index exceeds `options.min_query_index`.

        `query` reads the store, records what it read in its WatchSet, and sets the reply's index. It must return a new
        reply each time, because the metadata is filled in place. It may produce a large reply in slices. `found`
        returns False for a reply about something that does not exist (see `IndexThreshold`). The reply's index is
        raised to that of the last restore, unless `keeps_index` is set.

        Raises RPCError if consistency cannot be established, and anything that `query` raises.
        """
        # This is not a coroutine, to save a frame in every blocked read.
        if options.min_query_index <= 0:
            return self._read_once(query, keeps_index)
        return self._read_until_changed(options, query, found, keeps_index)

    async def _read_once[ReplyT: QueryMeta](
        self, query: Callable[[WatchSet], ReplyT | Steps[ReplyT]], keeps_index: bool
    ) -> ReplyT:
        index_min = 0 if keeps_index else restore_index(self._store)
        reply = query(WatchSet())
        if not isinstance(reply, QueryMeta):
            reply = await self._compute_in_turn(reply, lambda: query(WatchSet()))
            _reserve_rows(reply)
        return self.finish(reply, index_min)

    async def _read_until_changed[ReplyT: QueryMeta](
        self,
        options: QueryOptions,
        query: Callable[[WatchSet], ReplyT | Steps[ReplyT]],
        found: Callable[[ReplyT], bool],
        keeps_index: bool,
    ) -> ReplyT:
        awaited_index = options.min_query_index
        threshold = IndexThreshold(awaited_index)
        deadline = self.deadline(options)
        can_block = True
        basis = self._rights_basis(options.token)
        while True:
            generation = self._store.generation
            # Read this before the rows. A query in slices may outlast a restore, and still returns the old rows.
            index_min = 0 if keeps_index else restore_index(self._store)
            watch = WatchSet()
            is_outdated = False
            reply = query(watch)
            is_large = not isinstance(reply, QueryMeta)
            if not isinstance(reply, QueryMeta):
                reply, is_outdated = await self._compute_in_slices(reply, query, watch)
            # Only the rows' own index ends the wait at once. Some clients wait with a row's `ModifyIndex`, which stays
            # below the restore index, and they would spin.
            rows_index = max(1, reply.index)
            if index_min > rows_index and not _must_see_fall(reply, awaited_index, index_min):
                set_frozen_fields(reply, index=index_min)
            # The token may have changed while this read was blocked. The query still uses the old permissions, so
            # return to the guard, which authorizes the caller again.
            if (
                threshold.is_exceeded_by(rows_index, found(reply))
                or not can_block
                or self._rights_basis(options.token) != basis
            ):
                if is_large:
                    _reserve_rows(reply)
                return self.finish(reply)
            if awaited_index < index_min or self._restores.may_have_undone(awaited_index, reply, basis):
                deadline = min(deadline, asyncio.get_running_loop().time() + LOST_INDEX_WAIT_S)
            if basis.watch is not None:
                watch.include(basis.watch)
            blocked_read = _BlockedRead(self._wake_queue, count_rows(reply))
            token = self._store.watchers.register(watch, blocked_read)
            if token is None:
                return self.finish(reply)
            # A query in slices yields to the event loop, and its watch is registered only now. A commit, a restore or
            # a loss of leadership between two slices would not wake it, so run it again immediately.
            is_deposed = is_large and not (options.allow_stale or self._leadership.is_leader)
            if is_outdated or is_deposed or self._store.generation != generation:
                blocked_read()
            # Thousands of reads may be sleeping, and each would keep its old rows alive.
            del watch, reply
            deadline_slot = self._deadlines.add(blocked_read, deadline)
            try:
                can_block = await blocked_read.done and asyncio.get_running_loop().time() < deadline
            finally:
                self._store.watchers.unregister(token)
                self._deadlines.remove(blocked_read, deadline_slot)
            # A restore during the wait may have lowered the rows' indexes, so that they never pass the threshold:
            # respond after the next run. Otherwise check leadership again. Another server may have been elected during
            # the wait, and its writes would never wake a read that blocks on a partitioned former leader.
            if self._store.generation != generation:
                can_block = False
            else:
                await self._consistency.verify_before_read(options)

    def on_leadership(self, is_leader: bool, term: int) -> None:
        """Wake the blocked reads when leadership is lost, so that those that need the leader look for it again."""
        if not is_leader:
            self._store.watchers.wake_all()

    def deadline(self, options: QueryOptions) -> float:
        """Return the deadline, in event loop time, for a blocking read that starts now."""
        return asyncio.get_running_loop().time() + wait_s(options, self._random, self._time_limits)

    async def sleep(self, options: QueryOptions, watch: WatchSet, deadline: float, on_end: Callable[[], None]) -> bool:
        """Block until a change or the deadline, and return whether the read may block again.

        This is for reads that cannot use `run`.

        Raises RPCError like `run`.

        `on_end` is called exactly once: during the first commit that touches `watch`, or else at the deadline.
        """
        blocked_read = _BlockedRead(self._wake_queue)
        has_ended = False

        def touched() -> None:
            nonlocal has_ended
            if not has_ended:
                has_ended = True
                on_end()
                blocked_read()

        if (token := self._store.watchers.register(watch, touched)) is None:
            return False
        deadline_slot = self._deadlines.add(blocked_read, deadline)
        try:
            can_block = await blocked_read.done and asyncio.get_running_loop().time() < deadline
        finally:
            self._store.watchers.unregister(token)
            self._deadlines.remove(blocked_read, deadline_slot)
        if not has_ended:
            on_end()
        await self._consistency.verify_before_read(options)
        return can_block

    async def _compute_in_slices[ReplyT: QueryMeta](
        self, steps: Steps[ReplyT], query: Callable[[WatchSet], ReplyT | Steps[ReplyT]], watch: WatchSet
    ) -> tuple[ReplyT, bool]:
        """Compute a reply in slices. Also return whether a commit touched its rows in the meantime."""
        with self._store.watchers.journal() as commits:
            reply = await self._compute_in_turn(steps, lambda: query(watch))
        return reply, any(changes.touches(watch) for changes in commits)

    async def _compute_in_turn[ReplyT: QueryMeta](
        self, steps: Steps[ReplyT], restart: Callable[[], ReplyT | Steps[ReplyT]]
    ) -> ReplyT:
        """Run a large query when the request has its turn. Raises Retryable if a restore comes first."""
        reader = current_reader()
        if reader is None:
            return await run_paced(steps)
        if not reader.must_wait:
            async with reader.turn():
                return await run_paced(steps)
        # The steps hold frozen tables, which the next write has to copy. A queue of such reads would keep one copy
        # each, so a read that waits drops them and starts again. It may then find the reply in the cache.
        steps.close()
        generation = self._store.generation
        async with reader.turn():
            if self._store.generation != generation:
                raise Retryable("a snapshot was restored while the read waited for its turn")
            reply = restart()
            return reply if isinstance(reply, QueryMeta) else await run_paced(reply)

    def finish[ReplyT: QueryMeta](self, reply: ReplyT, index_min: int = 0) -> ReplyT:
        """Fill in the metadata of a reply that is not shared yet: a positive index, and the leader's status."""
        is_leader = self._leadership.is_leader
        set_frozen_fields(
            reply,
            index=max(1, reply.index, index_min),
            last_contact=Duration(0) if is_leader else duration(self._leadership.last_contact_s or 0.0),
            known_leader=is_leader or bool(self._leadership.leader_address),
        )
        return reply


def _must_see_fall(reply: QueryMeta, awaited_index: int, restore_index: int) -> bool:
    """Return whether a watcher of keys has an index that a restore has undone, so that it must get the rows' lower one.

    Such watchers commonly skip the rows that are older than their index, unless they see that index fall.
    """
    return isinstance(reply, IndexedDirEntries) and max(1, reply.index) < awaited_index < restore_index


def _reserve_rows(reply: QueryMeta) -> None:
    reserve(count_rows(reply) * (STORED_ROW_BYTES if isinstance(reply, IndexedDirEntries) else BUILT_ROW_BYTES))
