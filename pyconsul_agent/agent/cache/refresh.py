"""Fills the entries of the agent's cache, and keeps them up to date.

Each entry has one task, which repeats a blocking query until the entry is evicted (`schedule`). Service health uses a
subscription instead if the servers offer them (`subscriptions`). Both are stale reads, which any server may serve, so a
reply may be older than the entry (`leader_checks`).
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any

from pyconsul_agent.agent.cache.leader_checks import LeaderChecks
from pyconsul_agent.agent.cache.outages import FailedRead, Outages, interruptible_sleep
from pyconsul_agent.agent.cache.schedule import RefreshSchedule
from pyconsul_agent.agent.cache.slots import FetchSlot, SlotWriter, index_of
from pyconsul_agent.agent.cache.subscriptions import Subscriptions
from pyconsul_agent.agent.cache.table import Access, CacheEntry, CacheTable
from pyconsul_agent.agent.delegate import RPCCaller, Subscriber
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import Duration, duration
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.structs.requests import LOST_INDEX_WAIT_S, QueryOptions, with_wait, without_wait


class Refresher:
    """Makes the calls for all entries of a cache. `on_evicted` receives the entries that it drops from the table."""

    def __init__(
        self,
        caller: RPCCaller,
        subscriber: Subscriber | None,
        table: CacheTable,
        clock: Clock,
        random: random.Random,
        log: Log,
        *,
        on_evicted: Callable[[list[CacheEntry]], None],
        server_in_use: Callable[[], Hashable],
    ) -> None:
        self._server_in_use = server_in_use
        self._caller = caller
        self._table = table
        self._clock = clock
        self._random = random
        self._writer = SlotWriter(table, clock, log, on_evicted)
        self._outages = Outages(clock, log)
        self._leader_checks = LeaderChecks(caller, self._writer, self._outages, clock, random, log)
        self._subscriptions = Subscriptions(subscriber, self._writer, clock, random, log, on_reply=self._accept)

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
        if max(1, index_of(reply)) == request.min_query_index:
            blocking_request = replace(with_wait(request, deadline - loop.time()), must_revalidate=True)
            reply = await self._caller.call(method, blocking_request)
        if max(1, index_of(reply)) >= request.min_query_index:
            return reply
        wait_s = min(deadline - loop.time(), LOST_INDEX_WAIT_S)
        return await self._caller.call(method, replace(with_wait(request, wait_s), allow_stale=False))

    def catch_up(self, slot: FetchSlot) -> None:
        """Ask the leader if a caller has got a higher index than the entry's by reading on its own."""
        entry = slot.entry
        if entry.refreshed and entry.valid and entry.awaited_index:
            self._leader_checks.ask(slot, slot.older_reply or entry.value)

    async def _refresh(self, slot: FetchSlot) -> None:
        """Follow the entry's query with subscriptions where possible, and otherwise with blocking queries."""
        entry = slot.entry
        schedule = RefreshSchedule()
        while not entry.gone:
            if schedule.should_subscribe and self._subscriptions.may_stream(slot):
                await self._subscriptions.follow(slot)
                schedule.on_subscription_ended()
                if entry.gone:
                    return
            had_error = entry.error is not None
            wait_s_max = self._subscriptions.call_wait_s(slot)
            server = self._server_in_use()
            wait_s = schedule.wait_s(server, wait_s_max)
            started_at = self._clock.monotonic()
            reply_index = await self._fetch(slot, schedule.index, wait_s)
            now = self._clock.monotonic()
            if entry.gone:
                return
            slot.fetches.notify()
            pause_s_min = schedule.on_query_ended(
                server,
                reply_index,
                now,
                has_time_left=now - started_at < wait_s,
                had_error=had_error,
                has_error=entry.error is not None,
            )
            pause_s = max(entry.backoff_s(self._random), pause_s_min)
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
            self._writer.record_failure(slot, error)
            return 0
        finally:
            slot.retry_now.clear()
        self._accept(slot, reply)
        return max(1, index_of(reply))

    async def _pause(self, slot: FetchSlot, span_s: float) -> None:
        """Wait before the next RPC, unless a caller needs its result or an outage ends."""
        if slot.entry.error is None:
            await interruptible_sleep(span_s, slot.retry_now)
            return
        read = FailedRead(slot.entry, partial(self._caller.call, slot.method, slot.request), slot.retry_now)
        await self._outages.wait((slot.datacenter, "servers"), read, span_s)

    def _accept(self, slot: FetchSlot, reply: Any, access: Access = Access.ALLOWED) -> None:
        """Store the reply to a stale read, unless that might take the entry's callers back in time."""
        entry = slot.entry
        slot.set_access(access)
        if not entry.refreshed or max(1, index_of(reply)) >= max(entry.index, entry.awaited_index):
            slot.end_leader_check()
            entry.awaited_index = 0
            self._writer.store(slot, reply)
            return
        entry.error = None
        entry.failures = 0
        if not entry.awaited_index and entry.has_rows_of(reply):
            # Servers of different releases may report different indexes for the same rows. The entry keeps the higher
            # one, because a lagging server may also be about to pass through other rows on its way there.
            slot.end_leader_check()
            entry.lost_contact_at = None
            return
        self._leader_checks.ask(slot, reply)
