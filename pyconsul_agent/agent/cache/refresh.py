"""Fills the entries of the agent's cache, and keeps them up to date.

Each entry has one task, which repeats a blocking query until the entry is evicted. Service health uses a subscription
instead if the servers offer them (`health_view`). Both are stale reads, which any server may serve.

A reply with a lower index than the entry's has two possible causes. Either its server lags, or a recovery or a restore
has lowered the index. Only the leader can tell them apart, so the entry keeps its rows until the leader has responded.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import defaultdict
from collections.abc import Callable, Hashable
from contextlib import aclosing
from functools import partial
from typing import Any

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.agent.cache.health_view import HealthView, can_be_streamed
from pyconsul_agent.agent.cache.outages import FailedRead, Outages, interruptible_sleep
from pyconsul_agent.agent.cache.table import BACKOFF_MAX_S, CacheEntry, CacheTable
from pyconsul_agent.agent.delegate import Caller, Subscriber
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import ConsulError, DecodeError, NoServers, Refused, RPCError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import Duration, duration
from pyconsul_agent.structs.methods import HEALTH_SERVICE_NODES, Method
from pyconsul_agent.structs.requests import LOST_INDEX_WAIT_S, QueryMeta, QueryOptions, with_wait, without_wait
from pyconsul_agent.wire.grpc import GRPCError, NotOffered, Status
from pyconsul_agent.wire.subscribe import EVENT

REFRESH_WAIT_S = 600.0
"""How long each blocking query of a refresh may take."""
REREAD_INTERVAL_S = 2.0
"""The minimum time between an entry's reads after blocking queries that returned early and without a change."""
LEADER_READ_INTERVAL_S = 1.0
"""The minimum time between an entry's leader reads."""
LEADER_READS_MAX = 8
"""How many leader reads an agent may have in flight for each datacenter."""
FIRST_LEADER_READ_TIMEOUT_S = 1.0
"""How long callers wait for a leader read if the entry has no rows to serve in the meantime."""
SNAPSHOT_TIMEOUT_S = 10.0
"""How long a subscription may take to deliver its snapshot before the cache falls back to an RPC."""
STREAM_IDLE_S = 1200.0
"""How long an entry that is backed by a subscription may go unused before it is evicted."""
TIMER_MARGIN_S = 0.01
"""The event loop rounds its timers, and one that fired early would be set once more."""
STREAM_RETRY_S = 120.0
"""How long RPCs are used after all servers have refused subscriptions.

It also limits how long an RPC blocks after subscriptions have failed.
"""
FALLBACK_WAIT_MIN_S = 1.0
"""The minimum blocking time of an RPC that stands in for a subscription."""
STREAM_FAILURES_MAX = 3
"""After this many subscriptions in a row that did not outlast `SNAPSHOT_TIMEOUT_S`, the cache falls back to an RPC."""
STREAM_PAUSE_S = 0.2


class FetchSlot:
    """An entry, its query and its tasks. `fetches` is notified after each fetch, and when the entry is evicted."""

    def __init__(self, entry: CacheEntry, authorizer: Authorizer | None, kind: str, method: Method[Any, Any]) -> None:
        self.entry = entry
        self.rights = authorizer
        """The permissions that the token had when the entry was created. None if ACLs are disabled."""
        self.kind = kind
        self.method = method
        self.request: Any = None
        """The query as a stale read that does not block. Its task sets it."""
        self.task: asyncio.Task[None] | None = None
        self.task_started_at = 0.0
        self.fetches = Notifier()
        self.retry_now = asyncio.Event()
        self.older_reply: QueryMeta | None = None
        """The latest reply with a lower index and other rows than the entry, until the two agree again."""
        self.has_new_older_reply = asyncio.Event()
        self.leader_check: asyncio.Task[None] | None = None
        self.idle_timer: asyncio.TimerHandle | None = None

    @property
    def datacenter(self) -> str:
        """The datacenter that is queried."""
        return str(getattr(self.request, "datacenter", "")).lower()

    @property
    def is_streamable(self) -> bool:
        """Whether a subscription can serve the query."""
        return self.method is HEALTH_SERVICE_NODES and can_be_streamed(self.request)

    def end_leader_check(self) -> None:
        """Stop asking the leader about an older reply."""
        self.older_reply = None
        if self.leader_check is not None:
            self.leader_check.cancel()
            self.leader_check = None


class Refresher:
    """Makes the calls for all entries of a cache. `on_evicted` receives the entries that it drops from the table."""

    def __init__(
        self,
        caller: Caller,
        subscriber: Subscriber | None,
        table: CacheTable,
        clock: Clock,
        rng: random.Random,
        log: Log,
        *,
        on_evicted: Callable[[list[CacheEntry]], None],
        server_in_use: Callable[[], Hashable],
    ) -> None:
        self._server_in_use = server_in_use
        self._caller = caller
        self._subscriber = subscriber
        self._table = table
        self._clock = clock
        self._random = rng
        self._log = log
        self._on_evicted = on_evicted
        self._stream_retry_at = 0.0
        self._outages = Outages(clock, log)
        self._leader_checks = TaskOwner(log)
        self._leader_read_limits = defaultdict[str, asyncio.Semaphore](partial(asyncio.Semaphore, LEADER_READS_MAX))
        """A limit for each datacenter that has responded, so that one without a leader delays no other."""

    async def close(self) -> None:
        """Stop the leader checks and the probes. The tasks that call `run` are cancelled by their owner."""
        await self._leader_checks.close()
        await self._outages.close()

    async def run(self, slot: FetchSlot, request: QueryOptions) -> None:
        """Fetch the entry once or, if it is refreshed, keep it up to date until it is evicted."""
        slot.request = replace(
            without_wait(request),
            allow_stale=True,
            require_consistent=False,
            must_revalidate=False,
            max_stale_duration=Duration(0),
        )
        if not slot.entry.refreshed:
            await self._fetch(slot, 0, 0.0)
            return
        try:
            await self._refresh(slot)
        finally:
            slot.end_leader_check()

    async def wait_without_entry(self, method: Method[Any, Any], request: QueryOptions, deadline: float) -> Any:
        """Finish a blocking query whose entry was evicted. Like a refresh, it blocks only on a confirmed index."""
        loop = asyncio.get_running_loop()
        reply = await self._caller.call(method, without_wait(request))
        if max(1, _index_of(reply)) == request.min_query_index:
            blocking_request = replace(with_wait(request, deadline - loop.time()), must_revalidate=True)
            reply = await self._caller.call(method, blocking_request)
        if max(1, _index_of(reply)) >= request.min_query_index:
            return reply
        wait_s = min(deadline - loop.time(), LOST_INDEX_WAIT_S)
        return await self._caller.call(method, replace(with_wait(request, wait_s), allow_stale=False))

    def catch_up(self, slot: FetchSlot) -> None:
        """Ask the leader if a caller has got a higher index than the entry's by reading on its own."""
        entry = slot.entry
        if entry.refreshed and entry.valid and entry.awaited_index:
            self._ask_leader(slot, slot.older_reply or entry.value)

    # --- blocking queries -----------------------------------------------------------------------------------------

    async def _refresh(self, slot: FetchSlot) -> None:
        """Follow the entry's query with subscriptions where possible, and otherwise with blocking queries.

        A query blocks only on an index that a server has just reported. After a subscription, an error or an early
        reply, the state may have been restored. A Consul server would then block although the rows have changed.

        Any failed call can move the agent to another server between two queries. That server may have other rows at the
        same index, because its `default_policy` differs. So the first query at each server for an index is short.
        During a long query, the other servers may restart with a new `default_policy`, so they must confirm it again.
        """
        entry = slot.entry
        index = 0
        should_subscribe = True
        reread_at = -math.inf
        confirming_servers: set[Hashable] = set()
        while not entry.gone:
            if should_subscribe and self._may_stream(slot):
                await self._follow_subscriptions(slot)
                index = 0
                if entry.gone:
                    return
            had_error = entry.error is not None
            wait_s = self._call_wait_s(slot)
            server = self._server_in_use()
            needs_confirmation = index > 0 and server not in confirming_servers
            if needs_confirmation:
                wait_s = min(wait_s, REREAD_INTERVAL_S)
            started_at = self._clock.monotonic()
            reply_index = await self._fetch(slot, index, wait_s)
            elapsed_s = self._clock.monotonic() - started_at
            if entry.gone:
                return
            slot.fetches.notify()
            if reply_index != index or not needs_confirmation:
                confirming_servers.clear()
            confirming_servers.add(server)
            should_subscribe = entry.error is None and (had_error or index > 0)
            has_ended_early = 0 < index >= reply_index and elapsed_s < wait_s
            index = reply_index
            pause_s = entry.backoff_s(self._random)
            if entry.error is None and has_ended_early:
                index = 0
                now = self._clock.monotonic()
                reread_at = max(now, reread_at + REREAD_INTERVAL_S)
                pause_s = max(pause_s, reread_at - now)
            if pause_s > 0:
                await self._pause(slot, pause_s)

    async def _fetch(self, slot: FetchSlot, index: int, wait_s: float) -> int:
        """Make one RPC, which blocks unless `index` is 0. Return the reply's index, or 0 after an error."""
        entry = slot.entry
        while (pause_s := self._table.fetch_delay_s(entry, self._clock.monotonic())) > 0:
            await sleep(pause_s)
        request = slot.request
        if index:
            # `must_revalidate` ends the wait if the call moves to another server: see `is_cache_refresh`.
            request = replace(request, min_query_index=index, max_query_time=duration(wait_s), must_revalidate=True)
        try:
            reply = await self._caller.call(slot.method, request)
        except ConsulError as error:
            self._record_failure(slot, error)
            return 0
        finally:
            slot.retry_now.clear()
        self._accept(slot, reply)
        return max(1, _index_of(reply))

    def _call_wait_s(self, slot: FetchSlot) -> float:
        """Return how long an RPC may block. One that replaces a subscription ends when that may be retried."""
        if self._subscriber is None or not slot.is_streamable:
            return REFRESH_WAIT_S
        remaining_s = self._stream_retry_at - self._clock.monotonic()
        return max(remaining_s, FALLBACK_WAIT_MIN_S) if remaining_s > 0 else STREAM_RETRY_S

    async def _pause(self, slot: FetchSlot, span_s: float) -> None:
        """Wait before the next RPC, unless a caller needs its result or an outage ends."""
        if slot.entry.error is None:
            await interruptible_sleep(span_s, slot.retry_now)
            return
        read = FailedRead(slot.entry, partial(self._caller.call, slot.method, slot.request), slot.retry_now)
        await self._outages.wait((slot.datacenter, "servers"), read, span_s)

    # --- subscriptions --------------------------------------------------------------------------------------------

    def _may_stream(self, slot: FetchSlot) -> bool:
        if self._subscriber is None or slot.entry.gone or self._clock.monotonic() < self._stream_retry_at:
            return False
        return slot.is_streamable

    async def _follow_subscriptions(self, slot: FetchSlot) -> None:
        """Keep an entry up to date through subscriptions. Return when the caller must fall back to RPCs."""
        entry = slot.entry
        failures = 0
        while failures < STREAM_FAILURES_MAX and self._may_stream(slot):
            try:
                view = HealthView(slot.request)
            except ValueError:
                return  # an RPC lets a server report the invalid filter
            started_at = self._clock.monotonic()
            try:
                await self._consume_subscription(slot, view)
            except (TimeoutError, NoServers):
                return
            except NotOffered:
                self._stream_retry_at = self._clock.monotonic() + STREAM_RETRY_S
                return
            except (RPCError, DecodeError) as error:
                status = error.status if isinstance(error, GRPCError) else None
                if status == Status.UNKNOWN and not entry.valid:
                    return  # it was rejected, as for an unknown datacenter. An RPC gets the error for the caller
                if status != Status.ABORTED and entry.lost_contact_at is None:
                    self._log.debug("Subscription lost", service=slot.request.service_name, error=str(error))
                    entry.lost_contact_at = self._clock.monotonic()
            if entry.gone:
                return
            has_lasted = self._clock.monotonic() - started_at > SNAPSHOT_TIMEOUT_S
            failures = 1 if has_lasted else failures + 1
            await sleep(self._random.random() * backoff_s(failures, STREAM_PAUSE_S))

    async def _consume_subscription(self, slot: FetchSlot, view: HealthView) -> None:
        """Subscribe, and pass on each reply. Raises TimeoutError if no snapshot arrives, RPCError or DecodeError."""
        assert self._subscriber is not None
        self._evict_when_unused(slot)
        try:
            async with (
                timeout(SNAPSHOT_TIMEOUT_S) as limit,
                aclosing(self._subscriber.subscribe(view.subscribe_request)) as messages,
            ):
                async for message in messages:
                    if not view.apply(EVENT.decode(message)):
                        continue
                    limit.reschedule(None)
                    self._accept(slot, view.reply())
                    slot.retry_now.clear()
                    if slot.entry.gone:
                        return
        finally:
            if slot.idle_timer is not None:
                slot.idle_timer.cancel()
                slot.idle_timer = None

    def _evict_when_unused(self, slot: FetchSlot) -> None:
        """Evict an entry once it has been unused for `STREAM_IDLE_S`. A change is no use."""
        remaining_s = slot.entry.used_at + STREAM_IDLE_S - self._clock.monotonic()
        if remaining_s <= 0 and slot.idle_timer is not None:
            self._evict(slot)
            return
        loop = asyncio.get_running_loop()
        slot.idle_timer = loop.call_later(remaining_s + TIMER_MARGIN_S, self._evict_when_unused, slot)

    # --- replies --------------------------------------------------------------------------------------------------

    def _accept(self, slot: FetchSlot, reply: Any) -> None:
        """Store the reply to a stale read, unless that might take the entry's callers back in time."""
        entry = slot.entry
        if not entry.refreshed or max(1, _index_of(reply)) >= max(entry.index, entry.awaited_index):
            slot.end_leader_check()
            entry.awaited_index = 0
            self._store(slot, reply)
            return
        entry.error = None
        entry.failures = 0
        if not entry.awaited_index and entry.has_rows_of(reply):
            # Servers of different releases may report different indexes for the same rows. The entry keeps the higher
            # one, because a lagging server may also be about to pass through other rows on its way there.
            slot.end_leader_check()
            entry.lost_contact_at = None
            return
        self._ask_leader(slot, reply)

    def _ask_leader(self, slot: FetchSlot, older_reply: Any) -> None:
        slot.older_reply = older_reply
        slot.has_new_older_reply.set()
        if slot.leader_check is None:
            slot.leader_check = self._leader_checks.start_task(self._check_with_leader(slot), "cache leader check")

    def _store(self, slot: FetchSlot, reply: object) -> None:
        self._on_evicted(self._table.store_value(slot.entry, reply, _index_of(reply), self._clock.monotonic()))
        if slot.entry.refreshed:  # other entries' callers wake when the task has ended, and can start the next one
            slot.fetches.notify()

    def _record_failure(self, slot: FetchSlot, error: ConsulError) -> None:
        """Keep an error for the waiting callers. Evict the entry if it has no rows, or may no longer show them."""
        entry = slot.entry
        is_refused = isinstance(error, Refused)
        if entry.valid and entry.lost_contact_at is None and not is_refused:
            self._log.warn("Cannot refresh a cached response", kind=slot.kind, error=str(error))
        # The traceback refers to the entry, which would then outlive its eviction.
        self._table.record_failure(entry, error.with_traceback(None), self._clock.monotonic())
        if is_refused or not entry.valid:
            self._evict(slot)

    def _evict(self, slot: FetchSlot) -> None:
        self._table.drop(slot.entry)
        self._on_evicted([slot.entry])

    # --- asking the leader ----------------------------------------------------------------------------------------

    async def _check_with_leader(self, slot: FetchSlot) -> None:
        """Ask the leader about each older reply, until there is none left or `end_leader_check` cancels this task."""
        entry = slot.entry
        failures = 0
        try:
            while (older_reply := slot.older_reply) is not None and not entry.gone:
                slot.has_new_older_reply.clear()
                if await self._store_leaders_rows(slot, older_reply):
                    failures = 0
                    if slot.older_reply is older_reply and not _is_behind(older_reply, entry):
                        slot.older_reply = None
                    await sleep(LEADER_READ_INTERVAL_S)
                    if slot.older_reply is older_reply:
                        await self._wait_while_server_lags(slot)
                else:
                    failures += 1
                    read = FailedRead(entry, partial(self._read_at_leader, slot), asyncio.Event())
                    pause_s = backoff_s(failures, LEADER_READ_INTERVAL_S, BACKOFF_MAX_S) * (1.0 + self._random.random())
                    await self._outages.wait((slot.datacenter, "leader"), read, pause_s)
        except Exception:  # nothing would correct the entry
            self._evict(slot)
            raise
        slot.leader_check = None

    async def _wait_while_server_lags(self, slot: FetchSlot) -> None:
        """Wait until the lagging server sends another reply, or the leader no longer has the entry's rows.

        The entry holds rows that only the leader has reported. If that leader is lost, `cluster recover` may continue
        from the lagging server. Its own rows do not change then, so it would never send the reply that corrects them.
        """
        entry = slot.entry
        read = FailedRead(
            entry,
            partial(self._read_at_leader, slot),
            slot.has_new_older_reply,
            ends_wait=lambda reply: _index_of(reply) < entry.index,
        )
        await self._outages.wait((slot.datacenter, "lagging server"), read, REFRESH_WAIT_S)

    async def _store_leaders_rows(self, slot: FetchSlot, older_reply: QueryMeta) -> bool:
        """Store what the leader has, and return whether it has responded."""
        entry = slot.entry
        try:
            async with (
                timeout(None if entry.valid else FIRST_LEADER_READ_TIMEOUT_S),
                self._leader_read_limits[slot.datacenter],
            ):
                reply = await self._read_at_leader(slot)
        except Refused as error:
            self._record_failure(slot, error)
            return True
        except (ConsulError, TimeoutError) as error:
            self._log.debug("Cannot ask the leader about an older response", kind=slot.kind, error=str(error))
            if not entry.valid or entry.index < older_reply.index:
                # The entry replaces an evicted one, and has nothing better. Watchers with a higher index keep waiting.
                self._store(slot, older_reply)
            if entry.lost_contact_at is None:
                entry.lost_contact_at = self._clock.monotonic()
            return False
        entry.awaited_index = 0
        # If the server was not lagging, its own reply also keeps the headers that name its backend.
        self._store(slot, older_reply if reply.index == older_reply.index else reply)
        return True

    async def _read_at_leader(self, slot: FetchSlot) -> Any:
        return await self._caller.call(slot.method, replace(slot.request, allow_stale=False))


def _is_behind(reply: QueryMeta, entry: CacheEntry) -> bool:
    return max(1, reply.index) < entry.index and not entry.has_rows_of(reply)


def _index_of(reply: object) -> int:
    return reply.index if isinstance(reply, QueryMeta) else 1
