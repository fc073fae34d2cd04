"""The agent's cache of server replies, for `?cached` over HTTP and `dns_config.use_cache`.

`get` returns a cached reply, or waits until one has been fetched. `table` decides freshness, expiry and size, and
`refresh` makes the calls that fill an entry and keep it up to date.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import random
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.resolved import PermissionRevoked, ResolvedToken, TokenResolver
from pyconsul_agent.agent.cache.refresh import Refresher
from pyconsul_agent.agent.cache.slots import FetchSlot
from pyconsul_agent.agent.cache.table import DEFAULT_LIMITS, Access, CacheEntry, CacheLimits, CacheTable, LastRendering
from pyconsul_agent.agent.delegate import RPCCaller, Subscriber
from pyconsul_agent.aio.defects import log_failure
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep, timeout, timeout_at
from pyconsul_agent.budget.cache_budget import MIB, CacheBudget
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import ConsulError, Refused, RPCError, TokenNotFound, UnknownQuery
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.record import Record, field, replace
from pyconsul_agent.structs.base import Duration
from pyconsul_agent.structs.methods import (
    CATALOG_LIST_DATACENTERS,
    CATALOG_LIST_SERVICES,
    CATALOG_NODE_SERVICES,
    CATALOG_SERVICE_NODES,
    CONNECT_CA_ROOTS,
    HEALTH_SERVICE_NODES,
    PREPARED_QUERY_EXECUTE,
    Method,
)
from pyconsul_agent.structs.requests import (
    LOST_INDEX_WAIT_S,
    PreparedQueryExecuteRequest,
    QueryMeta,
    QueryOptions,
    QuerySource,
    wait_s_of,
    with_wait,
    without_wait,
)
from pyconsul_agent.telemetry.log_limits import OnceLog
from pyconsul_agent.wire.msgpack import encode

PREFETCH_RETRY_S = (0.1, 60.0)
"""The initial and maximum delay between prefetch attempts."""
RECENT_S = 1.0
FETCH_PATIENCE_S = 0.5
"""For `get_latest`: the age at which a reply is fetched again, and how long after that callers wait."""
OVERFLOW_WARNING = (
    "The cache for ?cached and DNS is full, and evicts entries that are in use. "
    "They will be unavailable while the servers are unreachable"
)


class CacheType[RequestT: QueryOptions, ReplyT](Record):
    """A cacheable request type: its name in Consul, its RPC, and whether blocking queries keep it up to date."""

    name: str
    method: Method[RequestT, ReplyT]
    refreshed: bool = True
    public: bool = False
    """Whether the reply is the same for every token."""
    reports_denial: bool = False
    """Whether a denied query fails, even if a subscription has turned the denial into an empty list."""

    def bypasses(self, entry: CacheEntry) -> bool:
        """Return whether a server must answer instead of this entry."""
        return self.reports_denial and entry.access is not Access.ALLOWED


DATACENTERS = CacheType("catalog-datacenters", CATALOG_LIST_DATACENTERS, refreshed=False)
SERVICES = CacheType("catalog-list-services", CATALOG_LIST_SERVICES)
SERVICE_NODES = CacheType("catalog-services", CATALOG_SERVICE_NODES)
NODE_SERVICES = CacheType("node-services", CATALOG_NODE_SERVICES)
HEALTH_NODES = CacheType("health-services", HEALTH_SERVICE_NODES)
HEALTH_NODES_OR_DENIAL = replace(HEALTH_NODES, reports_denial=True)
"""The same entries, for HTTP. To DNS and the mesh, a denial means that there are no instances."""
CA_ROOTS = CacheType("connect-ca-root", CONNECT_CA_ROOTS, public=True)
QUERY_EXECUTE = CacheType("prepared-query", PREPARED_QUERY_EXECUTE, refreshed=False)


class CacheResult[ReplyT](Record):
    """A reply, whether it was a cache hit, and if so its age."""

    value: ReplyT
    hit: bool
    age_s: float = 0.0
    rendering: LastRendering = field(default_factory=LastRendering)
    is_current: Callable[[], bool] | None = None
    """Returns whether the same request would get the same value and headers now. Each call marks the entry as used."""

    @property
    def headers(self) -> dict[str, str]:
        """Return the HTTP headers that report the cache status."""
        return {"X-Cache": "HIT", "Age": f"{self.age_s:.0f}"} if self.hit else {"X-Cache": "MISS"}


def _to_cache_result(entry: CacheEntry, *, hit: bool, age_s: float = 0.0) -> CacheResult[Any]:
    return CacheResult(entry.value, hit, age_s, entry.rendering)


class Cache:
    """Serves replies from memory where the request allows it. `close` stops all refreshes."""

    def __init__(
        self,
        caller: RPCCaller,
        clock: Clock,
        rng: random.Random,
        log: Log,
        limits: CacheLimits = DEFAULT_LIMITS,
        *,
        subscriber: Subscriber | None = None,
        tokens: TokenResolver | None = None,
        budget: CacheBudget | None = None,
        server_in_use: Callable[[], Hashable] = lambda: None,
    ) -> None:
        """Create an empty cache.

        `tokens` is None if ACLs are disabled. `server_in_use` returns the server that would get a stale read now.
        """
        self._tokens = tokens
        self._caller = caller
        self._subscriber = subscriber
        self._clock = clock
        self._log = log
        self._budget = budget or CacheBudget()
        self._table = CacheTable(limits, self._budget, self._log_overflow)
        self._overflow_log = OnceLog(clock.monotonic, log.warn, OVERFLOW_WARNING)
        self._slots: dict[bytes, FetchSlot] = {}
        self._refresher = Refresher(
            caller, subscriber, self._table, clock, rng, log, on_evicted=self._remove_slots, server_in_use=server_in_use
        )
        self._closed = False

    def __len__(self) -> int:
        return len(self._table)

    @property
    def streams(self) -> bool:
        """Whether service health is tracked by subscriptions, provided that a server offers them."""
        return self._subscriber is not None

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory that the entries use."""
        return self._table.size_bytes

    def set_rate_limit(self, rate: float, burst: int) -> None:
        """Apply new values of `entry_fetch_rate` and `entry_fetch_max_burst` after a reload."""
        self._table.set_rate_limit(rate, burst)

    async def prefetch[RequestT: QueryOptions, ReplyT](
        self, kind: CacheType[RequestT, ReplyT], request: RequestT
    ) -> None:
        """Fill an entry before it is first requested, retrying until a server responds."""
        for failures in itertools.count():
            try:
                await self.get(kind, request)
            except ConsulError as error:
                self._log.debug("prefetch failed", kind=kind.name, error=str(error))
                await sleep(backoff_s(failures, *PREFETCH_RETRY_S))
            else:
                return

    def on_server_joined(self) -> None:
        """Retry failing refreshes immediately, and reset their backoff."""
        for slot in self._slots.values():
            if slot.entry.error is not None:
                slot.entry.failures = 0
                slot.retry_now.set()

    async def close(self) -> None:
        """Cancel every fetch and wait until they have ended. Idempotent."""
        self._closed = True
        slots = list(self._slots.values())
        tasks = [slot.task for slot in slots if slot.task is not None]
        for slot in slots:
            self._table.drop(slot.entry)
        self._remove_slots([slot.entry for slot in slots])
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._refresher.close()

    async def get[RequestT: QueryOptions, ReplyT](
        self, kind: CacheType[RequestT, ReplyT], request: RequestT
    ) -> CacheResult[ReplyT]:
        """Return the reply to `request`, whose options set the required freshness and whether to block for a change.

        Raises the RPC's error if the fetch fails and no cached value may be used instead.
        """
        key = cache_key(kind, request)
        tokens = None if kind.public else self._tokens
        authorizer = None if tokens is None else await self._current_permissions(tokens, key, request.token)
        if self._closed or (tokens is not None and authorizer is None):
            return CacheResult(await self._caller.call(kind.method, request), hit=False)
        now = self._clock.monotonic()
        self._remove_slots(self._table.expire(now))
        entry = self._table.find(key, now)
        if entry is not None and entry.satisfies(request, now, first=True) and not kind.bypasses(entry):
            cached_result = _to_cache_result(entry, hit=True, age_s=entry.age_s(now))
            if not entry.refreshed or entry.lost_contact_at is not None:  # the entry's age keeps changing
                return cached_result
            return replace(cached_result, is_current=partial(self._is_current, entry, entry.rendering))
        slot = self._ensure_fetch(kind, request, key, now, authorizer)
        pending_fetch = self._wait_for_fetch(slot, slot.fetches.version, slot.entry.corrections, kind, request)
        if tokens is None or not request.min_query_index:
            return await pending_fetch
        deadline = asyncio.get_running_loop().time() + wait_s_of(request)
        try:
            return await tokens.run_while_authorized(
                request.token, lambda caller: _may_use_entry(caller, authorizer), pending_fetch
            )
        except PermissionRevoked:
            return await self._get_with_new_rights(kind, request, key, deadline)

    async def get_latest[RequestT: QueryOptions, ReplyT](
        self, kind: CacheType[RequestT, ReplyT], request: RequestT
    ) -> ReplyT:
        """Return a recent reply of a kind that is not refreshed, or the last one while the servers cannot give one.

        The caller waits only briefly for a new reply, and not at all once a fetch has failed. The fetch goes on.
        """
        cached = await self.get(kind, request)
        slot = self._slots.get(cache_key(kind, request))
        if slot is None or cached.age_s <= RECENT_S:
            return cached.value
        elapsed_s = 0.0 if slot.task is None else self._clock.monotonic() - slot.task_started_at
        try:
            async with timeout(0 if _is_outage(slot.entry.error) else max(FETCH_PATIENCE_S - elapsed_s, 0)):
                return (await self.get(kind, replace(request, must_revalidate=True))).value
        except TimeoutError:
            return cached.value
        except ConsulError as error:
            if _is_outage(error):
                return cached.value
            raise

    async def _get_with_new_rights[RequestT: QueryOptions, ReplyT](
        self, kind: CacheType[RequestT, ReplyT], request: RequestT, key: bytes, deadline: float
    ) -> CacheResult[ReplyT]:
        """End a watcher's wait with the rows that it may see now, unless only a lagging server has reported them."""
        result = await self.get(kind, replace(request, min_query_index=0))
        slot = self._slots.get(key)
        if slot is None or not slot.entry.awaited_index or slot.entry.index >= request.min_query_index:
            return result
        return await self.get(kind, with_wait(request, deadline - asyncio.get_running_loop().time()))

    def peek(self, key: bytes, secret: str) -> Any:
        """Return what `get` would return at once for a non-blocking request of a refreshed kind, or else None."""
        slot = self._slots.get(key)
        if slot is None or not slot.entry.valid:
            return None
        if self._tokens is not None:
            try:
                caller = self._tokens.resolve_nowait(secret)
            except TokenNotFound:
                return None
            if caller is None or not _may_use_entry(caller, slot.authorizer):
                return None
        entry = self._table.find(key, self._clock.monotonic())
        return None if entry is None else entry.value

    def _log_overflow(self) -> None:
        self._overflow_log.emit((), entries=len(self._table), limit_mib=self._budget.replies_bytes_max // MIB)

    def _is_current(self, entry: CacheEntry, rendering: LastRendering) -> bool:
        """Return whether an entry still has the value that `rendering` belongs to, and is still being refreshed."""
        if entry.rendering is not rendering or entry.lost_contact_at is not None or entry.access is not Access.ALLOWED:
            return False
        return self._table.find(entry.key, self._clock.monotonic()) is entry

    async def _wait_for_fetch[RequestT: QueryOptions, ReplyT](
        self,
        slot: FetchSlot,
        seen_version: int,
        seen_corrections: int,
        kind: CacheType[RequestT, ReplyT],
        request: RequestT,
    ) -> CacheResult[ReplyT]:
        """Wait for a fetch that satisfies `request`, or ask a server if the entry is evicted or bypassed.

        `seen_version` is the last version that did not satisfy it, and `seen_corrections` was the entry's count then.
        """
        wait_s = wait_s_of(request)
        deadline = asyncio.get_running_loop().time() + wait_s
        entry = slot.entry
        while not kind.bypasses(entry):
            if entry.has_lost(request.min_query_index):
                deadline = min(deadline, asyncio.get_running_loop().time() + LOST_INDEX_WAIT_S)
            try:
                # A timeout needs a cached value to return. The first fetch relies on the RPC's own timeout.
                async with timeout_at(deadline if entry.valid else None):
                    await slot.fetches.after(seen_version)
            except TimeoutError:
                return _to_cache_result(entry, hit=False)
            if kind.bypasses(entry):
                break
            seen_version = slot.fetches.version
            now = self._clock.monotonic()
            if entry.satisfies(request, now, first=False) or entry.corrections != seen_corrections:
                return _to_cache_result(entry, hit=False)
            if entry.error is not None:
                if entry.allows_stale_on_error(request, now):
                    return _to_cache_result(entry, hit=True, age_s=entry.age_s(now))
                raise _copy_error(entry.error)
            if entry.gone:
                break
        if kind.refreshed and request.min_query_index:
            reply = await self._refresher.wait_without_entry(kind.method, request, deadline)
        else:
            reply = await self._caller.call(kind.method, without_wait(request))
        if entry.access is Access.UNKNOWN:  # a denial stays, because it may be newer than this reply
            slot.set_access(Access.ALLOWED)
        if isinstance(reply, QueryMeta):
            self._note_served_index(entry.key, reply.index)
        return CacheResult(reply, hit=False)

    def _note_served_index(self, key: bytes, index: int) -> None:
        self._table.note_served_index(key, index)
        if (slot := self._slots.get(key)) is not None:
            self._refresher.catch_up(slot)

    async def _current_permissions(self, tokens: TokenResolver, key: bytes, secret: str) -> Authorizer | None:
        """Return the token's current permissions, and evict an entry that was created under different ones.

        Returns None for a secret that is unknown here. The queried servers then decide, since they may belong to
        another datacenter.
        """
        try:
            caller = tokens.resolve_nowait(secret) or await (
                tokens.resolve_promptly if key in self._slots else tokens.resolve
            )(secret)
        except TokenNotFound:
            caller = None
        slot = self._slots.get(key)
        if slot is not None:
            if caller is not None and _may_use_entry(caller, slot.authorizer):
                return slot.authorizer
            self._table.drop(slot.entry)
            self._remove_slots([slot.entry])
        return None if caller is None else caller.authorizer

    def _ensure_fetch[RequestT: QueryOptions, ReplyT](
        self,
        kind: CacheType[RequestT, ReplyT],
        request: RequestT,
        key: bytes,
        now: float,
        authorizer: Authorizer | None,
    ) -> FetchSlot:
        """Return the slot for `key`, creating it and starting a fetch if necessary."""
        slot = self._slots.get(key)
        if slot is None:
            entry, evicted_entries = self._table.add(key, now, is_refreshed=kind.refreshed)
            slot = self._slots[key] = FetchSlot(entry, authorizer, kind.name, kind.method)
            self._remove_slots(evicted_entries)
        if slot.task is None:
            slot.task_started_at = now
            slot.task = asyncio.get_running_loop().create_task(self._refresher.run(slot, request))
            slot.task.add_done_callback(lambda task: self._on_fetch_done(slot, task))
        slot.retry_now.set()
        return slot

    def _on_fetch_done(self, slot: FetchSlot, task: asyncio.Task[None]) -> None:
        slot.task = None
        if not task.cancelled() and (error := task.exception()) is not None:
            log_failure(self._log, "Cache fetch failed", error)
            self._table.record_failure(slot.entry, RPCError("internal error"), self._clock.monotonic())
            if not slot.entry.gone:  # nothing refreshes it any more
                self._table.drop(slot.entry)
                self._remove_slots([slot.entry])
        slot.fetches.notify()

    def _remove_slots(self, entries: list[CacheEntry]) -> None:
        """Remove the slots of evicted entries and stop refreshing them."""
        for entry in entries:
            slot = self._slots.get(entry.key)
            if slot is None or slot.entry is not entry:
                continue
            del self._slots[entry.key]
            if slot.task is not None and slot.task is not asyncio.current_task():
                slot.task.cancel()
            slot.fetches.notify()


def _may_use_entry(caller: ResolvedToken, authorizer: Authorizer | None) -> bool:
    """Return whether this caller may still use an entry that was created with the permissions in `authorizer`."""
    return caller.authorizer is authorizer or caller.down_policy == "allow"


def _copy_error(error: ConsulError) -> ConsulError:
    """Return an equal error that a waiting caller can raise.

    The entry's own error would get a traceback that refers to the entry, which would then outlive its eviction.
    `copy.copy` calls the constructor, whose arguments differ from `args` in some subclasses.
    """
    kind = type(error)
    copy = kind.__new__(kind, *error.args)
    vars(copy).update(vars(error))
    return copy


def cache_key[RequestT: QueryOptions, ReplyT](kind: CacheType[RequestT, ReplyT], request: RequestT) -> bytes:
    """Return a 16-byte key for the request and its token, ignoring the freshness options."""
    key_request = replace(
        request,
        min_query_index=0,
        max_query_time=Duration(0),
        allow_stale=False,
        require_consistent=False,
        use_cache=False,
        max_stale_duration=Duration(0),
        max_age=Duration(0),
        must_revalidate=False,
        stale_if_error=Duration(0),
    )
    if isinstance(key_request, PreparedQueryExecuteRequest):
        # As in Consul, ignore the request's origin. Otherwise each DNS client would get its own entries.
        key_request = replace(key_request, source=QuerySource(node=key_request.source.node), agent=QuerySource())
    return hashlib.blake2b(encode((kind.name, encode(key_request))), digest_size=16).digest()


def _is_outage(error: ConsulError | None) -> bool:
    """Return whether an error is anything but the servers' verdict on a request."""
    return error is not None and not isinstance(error, Refused | UnknownQuery)
