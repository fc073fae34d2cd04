"""The agent's cache of server replies, for `?cached` over HTTP and `dns_config.use_cache`.

`get` returns a cached reply, or fetches and stores one. Kinds that support blocking queries are kept up to date by one
task per entry, which repeats a blocking query until the entry is evicted. Service health uses a subscription instead if
the servers offer them (`health_view`). `cache_table` decides freshness, expiry and size; this module makes the calls
and does the waiting.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import random
from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from typing import Any, Generic, TypeVar

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.resolved import PermissionRevoked, ResolvedToken, TokenResolver
from pyconsul_agent.agent.cache_table import DEFAULT_LIMITS, CacheEntry, CacheLimits, CacheTable, LastRendering
from pyconsul_agent.agent.delegate import Caller, Subscriber
from pyconsul_agent.agent.health_view import HealthView
from pyconsul_agent.backoff import backoff_s
from pyconsul_agent.env.base import Clock
from pyconsul_agent.env.cache_budget import MIB, CacheBudget
from pyconsul_agent.env.defects import log_failure
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.notifier import Notifier
from pyconsul_agent.env.timeouts import sleep, timeout, timeout_at
from pyconsul_agent.errors import ConsulError, DecodeError, NoServers, RPCError, TokenNotFound, UnknownToken
from pyconsul_agent.record import Record, field, replace
from pyconsul_agent.structs.base import Duration, duration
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
    ServiceSpecificRequest,
    wait_s_of,
    with_wait,
)
from pyconsul_agent.telemetry.log_limits import OnceLog
from pyconsul_agent.wire.grpc import GRPCError, NotOffered, Status
from pyconsul_agent.wire.msgpack import encode
from pyconsul_agent.wire.subscribe import EVENT

REFRESH_WAIT_S = 600.0
"""How long each blocking query of a refresh may take."""
CONNECTED_AFTER_S = 31.0
"""How long a refresh must run without an error before the server is considered reachable."""
REFRESH_PAUSE_S = 1.0
"""The pause before the next refresh if the last one returned immediately and without a change."""
PREFETCH_RETRY_S = (0.1, 60.0)
"""The initial and maximum delay between prefetch attempts."""
SNAPSHOT_TIMEOUT_S = 10.0
"""How long a subscription may take to deliver its snapshot before the cache falls back to an RPC."""
CATCH_UP_S = 1.0
"""How long a server may take to reach an index that callers already have, before its older reply is accepted."""
TIMER_MARGIN_S = 0.01
"""The event loop rounds its timers, and one that fired early would subscribe once more."""
STREAM_IDLE_S = 1200.0
"""How long an entry that is backed by a subscription may go unused before it is evicted."""
STREAM_RETRY_S = 120.0
"""How long RPCs are used after all servers have refused subscriptions.

It also limits how long an RPC blocks after subscriptions have failed.
"""
FALLBACK_WAIT_MIN_S = 1.0
"""The minimum blocking time of an RPC that stands in for a subscription."""
STREAM_FAILURES_MAX = 3
STREAM_PAUSE_S = 0.2
OVERFLOW_WARNING = (
    "The cache for ?cached and DNS is full, and evicts entries that are in use. "
    "They will be unavailable while the servers are unreachable"
)

RequestT = TypeVar("RequestT", bound=QueryOptions)
ReplyT = TypeVar("ReplyT")


class CacheType(Record, Generic[RequestT, ReplyT]):
    """A cacheable request type: its name in Consul, its RPC, and whether blocking queries keep it up to date."""

    name: str
    method: Method[RequestT, ReplyT]
    refreshed: bool = True
    public: bool = False
    """Whether the reply is the same for every token."""


DATACENTERS = CacheType("catalog-datacenters", CATALOG_LIST_DATACENTERS, refreshed=False)
SERVICES = CacheType("catalog-list-services", CATALOG_LIST_SERVICES)
SERVICE_NODES = CacheType("catalog-services", CATALOG_SERVICE_NODES)
NODE_SERVICES = CacheType("node-services", CATALOG_NODE_SERVICES)
HEALTH_NODES = CacheType("health-services", HEALTH_SERVICE_NODES)
CA_ROOTS = CacheType("connect-ca-root", CONNECT_CA_ROOTS, public=True)
QUERY_EXECUTE = CacheType("prepared-query", PREPARED_QUERY_EXECUTE, refreshed=False)


class CacheResult(Record, Generic[ReplyT]):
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


class _FetchSlot:
    """An entry and its fetch task. `fetches` is notified after each fetch, and when the entry is evicted."""

    def __init__(self, entry: CacheEntry, authorizer: Authorizer | None) -> None:
        self.entry = entry
        self.rights = authorizer
        """The permissions that the token had when the entry was created. None if ACLs are disabled."""
        self.task: asyncio.Task[None] | None = None
        self.fetches = Notifier()
        self.retry_now = asyncio.Event()


class Cache:
    """Serves replies from memory where the request allows it. `close` stops all refreshes."""

    def __init__(
        self,
        caller: Caller,
        clock: Clock,
        rng: random.Random,
        log: Log,
        limits: CacheLimits = DEFAULT_LIMITS,
        *,
        subscriber: Subscriber | None = None,
        tokens: TokenResolver | None = None,
        budget: CacheBudget | None = None,
    ) -> None:
        """Create an empty cache. `tokens` is None if ACLs are disabled."""
        self._tokens = tokens
        self._caller = caller
        self._subscriber = subscriber
        self._stream_retry_at = 0.0
        self._clock = clock
        self._random = rng
        self._log = log
        self._budget = budget or CacheBudget()
        self._table = CacheTable(limits, self._budget, self._log_overflow)
        self._overflow_log = OnceLog(clock.monotonic, log.warn, OVERFLOW_WARNING)
        self._slots: dict[bytes, _FetchSlot] = {}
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

    async def prefetch(self, kind: CacheType[RequestT, ReplyT], request: RequestT) -> None:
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

    async def get(self, kind: CacheType[RequestT, ReplyT], request: RequestT) -> CacheResult[ReplyT]:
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
        if entry is not None and entry.satisfies(request, now, first=True):
            cached_result = _to_cache_result(entry, hit=True, age_s=entry.age_s(now))
            if not entry.refreshed or entry.lost_contact_at is not None:  # the entry's age keeps changing
                return cached_result
            return replace(cached_result, is_current=partial(self._is_current, entry, entry.rendering))
        slot = self._ensure_fetch(kind, request, key, now, authorizer)
        pending_fetch = self._wait_for_fetch(slot, slot.fetches.version, slot.entry.index, kind, request)
        if tokens is None or not request.min_query_index:
            return await pending_fetch
        try:
            return await tokens.run_while_authorized(
                request.token, lambda caller: _may_use_entry(caller, authorizer), pending_fetch
            )
        except PermissionRevoked:
            return await self.get(kind, replace(request, min_query_index=0))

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
            if caller is None or not _may_use_entry(caller, slot.rights):
                return None
        entry = self._table.find(key, self._clock.monotonic())
        return None if entry is None else entry.value

    def _log_overflow(self) -> None:
        self._overflow_log.emit((), entries=len(self._table), limit_mib=self._budget.replies_bytes_max // MIB)

    def _is_current(self, entry: CacheEntry, rendering: LastRendering) -> bool:
        """Return whether an entry still has the value that `rendering` belongs to, and is still being refreshed."""
        if entry.rendering is not rendering or entry.lost_contact_at is not None:
            return False
        return self._table.find(entry.key, self._clock.monotonic()) is entry

    async def _wait_for_fetch(
        self, slot: _FetchSlot, seen_version: int, index: int, kind: CacheType[RequestT, ReplyT], request: RequestT
    ) -> CacheResult[ReplyT]:
        """Wait for a fetch that satisfies `request`.

        `seen_version` is the last version that did not satisfy it, and `index` was the entry's index at that version.
        """
        wait_s = wait_s_of(request)
        deadline = asyncio.get_running_loop().time() + wait_s
        while True:
            if slot.entry.valid and slot.entry.index < request.min_query_index <= slot.entry.highest_index:
                deadline = min(deadline, asyncio.get_running_loop().time() + LOST_INDEX_WAIT_S)
            try:
                # A timeout needs a cached value to return. The first fetch relies on the RPC's own timeout.
                async with timeout_at(deadline if slot.entry.valid else None):
                    await slot.fetches.after(seen_version)
            except TimeoutError:
                return _to_cache_result(slot.entry, hit=False)
            entry = slot.entry
            seen_version = slot.fetches.version
            now = self._clock.monotonic()
            # A restore can lower the index. That ends blocking queries on the servers, so it must end them here too.
            if entry.satisfies(request, now, first=False) or entry.index < index:
                return _to_cache_result(entry, hit=False)
            index = entry.index
            if entry.error is not None:
                if entry.allows_stale_on_error(request, now):
                    return _to_cache_result(entry, hit=True, age_s=entry.age_s(now))
                raise _copy_error(entry.error)
            if entry.gone:
                if request.min_query_index:
                    request = with_wait(request, deadline - asyncio.get_running_loop().time())
                return CacheResult(await self._caller.call(kind.method, request), hit=False)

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
            if caller is not None and _may_use_entry(caller, slot.rights):
                return slot.rights
            self._table.drop(slot.entry)
            self._remove_slots([slot.entry])
        return None if caller is None else caller.authorizer

    def _ensure_fetch(
        self,
        kind: CacheType[RequestT, ReplyT],
        request: RequestT,
        key: bytes,
        now: float,
        authorizer: Authorizer | None,
    ) -> _FetchSlot:
        """Return the slot for `key`, creating it and starting a fetch if necessary."""
        slot = self._slots.get(key)
        if slot is None:
            entry, evicted_entries = self._table.add(key, now, is_refreshed=kind.refreshed)
            slot = self._slots[key] = _FetchSlot(entry, authorizer)
            self._remove_slots(evicted_entries)
        if slot.task is None:
            slot.task = asyncio.get_running_loop().create_task(self._fetch_loop(slot, kind, request))
            slot.task.add_done_callback(lambda task: self._on_fetch_done(slot, task))
        slot.retry_now.set()
        return slot

    def _on_fetch_done(self, slot: _FetchSlot, task: asyncio.Task[None]) -> None:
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

    # --- fetching ---------------------------------------------------------------------------------------------

    async def _fetch_loop(self, slot: _FetchSlot, kind: CacheType[RequestT, ReplyT], request: RequestT) -> None:
        """Fetch the entry once or, if its kind is refreshed, repeatedly until it is evicted."""
        entry = slot.entry
        while not entry.gone and not self._closed:
            if isinstance(request, ServiceSpecificRequest) and kind.method is HEALTH_SERVICE_NODES:
                await self._stream_updates(slot, request)
                if entry.gone:
                    return
            while (pause_s := self._table.fetch_delay_s(entry, self._clock.monotonic())) > 0:
                await sleep(pause_s)
            started_at = self._clock.monotonic()
            index = entry.index
            await self._fetch(slot, kind, request)
            slot.retry_now.clear()
            if entry.error is not None and (not entry.valid or isinstance(entry.error, UnknownToken)):
                self._table.drop(entry)
                self._remove_slots([entry])
            if not kind.refreshed or entry.gone:
                return
            slot.fetches.notify()
            pause_s = entry.backoff_s(self._random)
            if entry.index == index and entry.error is None and self._clock.monotonic() - started_at < REFRESH_PAUSE_S:
                pause_s = max(pause_s, REFRESH_PAUSE_S)
            await _interruptible_sleep(pause_s, slot.retry_now)

    async def _stream_updates(self, slot: _FetchSlot, request: ServiceSpecificRequest) -> None:
        """Keep an entry fresh through a subscription. Return when the caller must fall back to RPCs."""
        entry = slot.entry
        failures = 0
        try:
            view = HealthView(request, entry.index)
        except ValueError:
            return  # fall back to an RPC, so that a server reports the invalid filter
        while self._subscriber is not None and self._may_stream(entry, request) and failures < STREAM_FAILURES_MAX:
            connected_timer = asyncio.get_running_loop().call_later(CONNECTED_AFTER_S, _mark_connected, entry)
            try:
                failures = 0 if await self._consume_subscription(self._subscriber, slot, view) else failures + 1
            except TimeoutError:
                if not view.complete:
                    return
                if self._clock.monotonic() - entry.used_at >= STREAM_IDLE_S:
                    self._table.drop(entry)
                    self._remove_slots([entry])
            except NoServers:
                return
            except NotOffered:
                self._stream_retry_at = self._clock.monotonic() + STREAM_RETRY_S
            except (RPCError, DecodeError) as error:
                failures += 1
                status = error.status if isinstance(error, GRPCError) else None
                if status == Status.UNKNOWN and not entry.valid:
                    # The subscription was rejected (for example, an unknown datacenter), so use an RPC to get the error
                    # for the waiting caller.
                    return
                if status == Status.ABORTED:
                    view.reset()
                elif entry.lost_contact_at is None:
                    self._log.debug("Subscription lost", service=request.service_name, error=str(error))
                    entry.lost_contact_at = self._clock.monotonic()
                await sleep(self._random.random() * backoff_s(failures, STREAM_PAUSE_S))
            finally:
                connected_timer.cancel()

    async def _consume_subscription(self, subscriber: Subscriber, slot: _FetchSlot, view: HealthView) -> bool:
        """Consume one subscription, and return whether it updated the entry.

        Followers apply a change a moment after the leader. So the previous server may have sent a change that this
        one's snapshot still lacks. Callers keep the newer reply until the change arrives here too. If the subscription
        times out or ends first, they get the older one: the state may have been restored while there was no
        subscription, and a blocking RPC with the higher index would not notice that.
        """
        try:
            return await self._apply_events(subscriber, slot, view)
        finally:
            if view.is_behind and not slot.entry.gone:
                view.awaited_index = 0
                self._store_view(slot, view)

    async def _apply_events(self, subscriber: Subscriber, slot: _FetchSlot, view: HealthView) -> bool:
        """Subscribe, store each reply that is not behind, and return whether there was one.

        Raises TimeoutError if no snapshot arrives, the view stays behind, or the entry may have been unused for too
        long.
        """
        entry = slot.entry
        has_updates = False
        catch_up_deadline: float | None = None
        async with (
            timeout(SNAPSHOT_TIMEOUT_S) as limit,
            aclosing(subscriber.subscribe(view.subscribe_request)) as messages,
        ):
            if view.complete:
                limit.reschedule(self._unused_at(entry))
            async for message in messages:
                if not view.apply(EVENT.decode(message)):
                    continue
                if view.is_behind:
                    if catch_up_deadline is None:
                        catch_up_deadline = asyncio.get_running_loop().time() + CATCH_UP_S
                    limit.reschedule(catch_up_deadline)
                    continue
                has_updates = True
                limit.reschedule(self._unused_at(entry))
                self._store_view(slot, view)
                if entry.gone:
                    break
        return has_updates

    def _store_view(self, slot: _FetchSlot, view: HealthView) -> None:
        self._remove_slots(self._table.store_value(slot.entry, view.reply(), view.index, self._clock.monotonic()))
        slot.retry_now.clear()
        slot.fetches.notify()

    def _unused_at(self, entry: CacheEntry) -> float:
        """Return the loop time at which an entry's subscription ends, unless it is used. A change is no use."""
        remaining_s = entry.used_at + STREAM_IDLE_S - self._clock.monotonic()
        return asyncio.get_running_loop().time() + remaining_s + TIMER_MARGIN_S

    def _may_stream(self, entry: CacheEntry, request: ServiceSpecificRequest) -> bool:
        if entry.gone or self._closed or self._clock.monotonic() < self._stream_retry_at:
            return False
        return can_be_streamed(request)

    def _call_wait_s(self, kind: CacheType[RequestT, ReplyT], request: RequestT) -> float:
        """Return how long an RPC may block.

        An RPC that replaces a subscription blocks only until the subscription may be retried.
        """
        if self._subscriber is None or kind.method is not HEALTH_SERVICE_NODES:
            return REFRESH_WAIT_S
        if not isinstance(request, ServiceSpecificRequest) or not can_be_streamed(request):
            return REFRESH_WAIT_S
        remaining_s = self._stream_retry_at - self._clock.monotonic()
        return max(remaining_s, FALLBACK_WAIT_MIN_S) if remaining_s > 0 else STREAM_RETRY_S

    async def _fetch(self, slot: _FetchSlot, kind: CacheType[RequestT, ReplyT], request: RequestT) -> None:
        """Make one RPC and store its reply or error in the entry."""
        entry = slot.entry
        loop = asyncio.get_running_loop()
        blocking = kind.refreshed and entry.valid and entry.error is None
        connected_timer = loop.call_later(CONNECTED_AFTER_S, _mark_connected, entry) if blocking else None
        if blocking:
            request = _build_request(request, entry.index, self._call_wait_s(kind, request))
        elif kind.refreshed and entry.valid:
            # After an error, another server may respond. It does so at once, unless it has not reached this index.
            request = _build_request(request, entry.index - 1, CATCH_UP_S)
        else:
            request = _build_request(request, 0, 0.0)
        try:
            reply = await self._caller.call(kind.method, request)
        except ConsulError as error:
            if entry.valid and entry.lost_contact_at is None and not isinstance(error, UnknownToken):
                self._log.warn("Cannot refresh a cached response", kind=kind.name, error=str(error))
            # The traceback refers to the entry, which would then outlive its eviction.
            self._table.record_failure(entry, error.with_traceback(None), self._clock.monotonic())
        else:
            index = reply.index if isinstance(reply, QueryMeta) else 1
            self._remove_slots(self._table.store_value(entry, reply, index, self._clock.monotonic()))
        finally:
            if connected_timer is not None:
                connected_timer.cancel()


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


def _mark_connected(entry: CacheEntry) -> None:
    entry.lost_contact_at = None


async def _interruptible_sleep(span_s: float, wake_event: asyncio.Event) -> None:
    """Sleep for `span_s`, or until `wake_event` signals that a caller is waiting for the result."""
    if span_s <= 0:
        return
    try:
        async with timeout(span_s):
            await wake_event.wait()
    except TimeoutError:
        return


def can_be_streamed(request: ServiceSpecificRequest) -> bool:
    """Return whether a subscription can serve the request.

    Subscriptions do not cover gateways, sorting by distance, config entries or peers.
    """
    return not (request.ingress or request.source.node or request.merge_central_config or request.peer_name)


def _build_request(request: RequestT, index: int, wait_s: float) -> RequestT:
    """Build the request to send. It allows stale reads, because a cached reply is stale anyway."""
    return replace(
        request,
        min_query_index=index,
        max_query_time=duration(wait_s) if index else Duration(0),
        allow_stale=True,
        require_consistent=False,
        max_stale_duration=Duration(0),
    )


def cache_key(kind: CacheType[RequestT, ReplyT], request: RequestT) -> bytes:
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
