"""The watches behind one proxy's configuration: a task keeps each read current for as long as it is needed.

A new request starts a watch, and a watch that is not requested during a round is stopped. The watches therefore always
match the registration and its config entries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from pyconsul_agent.agent.cache.reads import Cache, CacheType, cache_key
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import (
    ConsulError,
    Disconnected,
    Forbidden,
    NetError,
    NoServers,
    NotLeader,
    Retryable,
    UnknownToken,
    Unsent,
)
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.record import MutableRecord, Record, replace
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.requests import IndexedCheckServiceNodes, QueryMeta, QueryOptions

BLOCKING_WAIT = duration(30.0)
"""The timeout of one blocking read from the cache."""
QUERY_POLL_S = 10.0
PAUSE_MIN_S, PAUSE_MAX_S = 0.1, 10.0
SMALL_ROUND_READS = 50
"""The maximum number of reads in a small round. After a larger round, changes are batched before being reported."""
DEBOUNCE_PER_READ_S = 0.0015
DEBOUNCE_MAX_S = 2.0
PENDING_FAILURES_MAX = 3
"""How many times the first read may fail before the snapshot is built without it."""
OUTAGE_ERRORS = (NoServers, NotLeader, Retryable, Unsent, Disconnected, NetError)
"""The errors that say nothing about the requested data, only that no server could respond."""
FORWARDED_ERROR_PREFIX = "rpc error making call: "
"""The prefix that each hop adds to an error, which makes the same cause read differently on different servers."""


def mesh_subset_filter(expression: str) -> str:
    """Return the filter that selects a subset among the mesh endpoints of a service.

    A terminating gateway lacks the tags and metadata of the instances behind it, and applies the subset itself.
    """
    if not expression:
        return ""
    return f'Service.Kind == "terminating-gateway" or {expression}'


class LatestResult[T](MutableRecord):
    """The last successfully read value, and the failures since then."""

    value: T | None = None
    failures: int = 0
    is_denied: bool = False
    is_in_outage: bool = False
    """Whether the last failure was an outage of this datacenter's servers."""
    what: str = ""
    error: str | None = None

    @property
    def is_pending(self) -> bool:
        """Whether the read is still waiting for its first value."""
        # Suppose that the agent restarts during an election. All reads fail, and each backs off on its own. When a
        # leader exists again, the leaf may arrive seconds before the trust bundles. A snapshot without them would
        # change the listener, and Envoy would close its connections. So an outage never ends the wait.
        return self.value is None and (self.failures < PENDING_FAILURES_MAX or self.is_in_outage)


def readable_instances(result: LatestResult[IndexedCheckServiceNodes]) -> tuple[CheckServiceNode, ...]:
    """Return the last known instances, or none if the token may no longer read them."""
    if result.value is None or result.is_denied:
        return ()
    return tuple(result.value.nodes or ())


class _MemoizedResult(Record):
    """The result of part of a round, with its arguments and the requests that it made."""

    arguments: tuple[Any, ...]
    asked: dict[Hashable, bool]
    result: Any


class ProxyReads:
    """Manages the reads that one proxy's configuration depends on. Calls `notify` when a result changes.

    A round takes time in proportion to its reads, and a transparent proxy may have thousands. If each result started a
    round, the agent would do nothing else, so changes are batched for a while after a large round.
    """

    def __init__(
        self,
        cache: Cache,
        datacenter: str,
        proxy_id: str,
        notify: Callable[[], None],
        log: Log,
        *,
        is_standby: bool = False,
    ) -> None:
        """With `is_standby`, no Envoy waits for the reads, so their failures are no cause for a warning."""
        self._task_name = f"{'standby' if is_standby else 'proxy'} {proxy_id}"
        self._log_failure = log.debug if is_standby else log.warn
        self._cache = cache
        self._datacenter = datacenter
        self._proxy_id = proxy_id
        self._notify = notify
        self._debounce_timer: asyncio.TimerHandle | None = None
        self._has_changes = False
        self._watches: dict[Hashable, tuple[LatestResult[Any], asyncio.Task[None]]] = {}
        self._tasks = TaskOwner(log)
        self._round_requests: dict[Hashable, bool] = {}
        """The requests made in this round, mapped to whether the snapshot must wait for the result."""
        self._updated_requests: set[Hashable] = set()
        """The requests whose answer has changed since the last round."""
        self._memoized_results: dict[Hashable, _MemoizedResult] = {}
        self._previous_memoized: dict[Hashable, _MemoizedResult] = {}

    async def close(self) -> None:
        """Stop all watches."""
        if self._debounce_timer is not None:
            self._debounce_timer.cancel()
        await self._tasks.close()

    @contextmanager
    def round(self) -> Iterator[None]:
        """Wrap one round of reads. On exit, stop the watches that the round did not request."""
        self._round_requests = {}
        ended_keys = [key for key, (_, task) in self._watches.items() if task.done()]
        self._updated_requests.update(ended_keys)  # `follow` raises their errors
        self._previous_memoized = {
            name: part for name, part in self._memoized_results.items() if self._updated_requests.isdisjoint(part.asked)
        }
        self._memoized_results = {}
        self._updated_requests = set()
        yield
        for key in [key for key in self._watches if key not in self._round_requests]:
            self._watches.pop(key)[1].cancel()
        if len(self._round_requests) > SMALL_ROUND_READS and self._debounce_timer is None:
            debounce_s = min(len(self._round_requests) * DEBOUNCE_PER_READ_S, DEBOUNCE_MAX_S)
            self._debounce_timer = asyncio.get_running_loop().call_later(debounce_s, self._end_debounce)

    def memoize[T](self, name: Hashable, compute: Callable[..., T], *arguments: Any) -> T:
        """Return `compute(*arguments)`, or its result from the last round if its arguments and answers are the same.

        `compute` must depend only on its arguments and on what it reads through this object.
        """
        part = self._previous_memoized.get(name)
        if part is None or part.arguments != arguments:
            outer_requests, self._round_requests = self._round_requests, {}
            try:
                part = _MemoizedResult(arguments, self._round_requests, compute(*arguments))
            finally:
                self._round_requests = outer_requests
        self._memoized_results[name] = part
        for key, is_needed in part.asked.items():
            self._round_requests[key] = is_needed or self._round_requests.get(key, False)
        result: T = part.result
        return result

    def _on_change(self) -> None:
        if self._debounce_timer is None:
            self._notify()
        else:
            self._has_changes = True

    def _end_debounce(self) -> None:
        self._debounce_timer = None
        if self._has_changes:
            self._has_changes = False
            self._notify()

    @property
    def is_complete(self) -> bool:
        """Whether all reads required in this round have finished."""
        return not any(
            is_needed and self._watches[key][0].is_pending for key, is_needed in self._round_requests.items()
        )

    def missing(self) -> list[str]:
        """List the required reads in this round that have no value, each with its last error."""
        results = (self._watches[key][0] for key, is_needed in self._round_requests.items() if is_needed)
        return [
            f"the {result.what} ({result.error or 'no response yet'})" for result in results if result.value is None
        ]

    def cached[RequestT: QueryOptions, ReplyT: QueryMeta](
        self, description: str, kind: CacheType[RequestT, ReplyT], request: RequestT, *, is_needed: bool = True
    ) -> LatestResult[ReplyT]:
        """Return the latest reply to a request that the cache keeps up to date. `description` names it in the log."""
        if not kind.refreshed:
            return self.poll(description, kind, request, is_needed=is_needed)

        async def after(last_reply: ReplyT | None) -> ReplyT:
            index = 0 if last_reply is None else max(last_reply.index, 1)
            return (
                await self._cache.get(kind, replace(request, min_query_index=index, max_query_time=BLOCKING_WAIT))
            ).value

        return self.follow(
            cache_key(kind, request),
            description,
            after,
            is_needed=is_needed,
            is_local=self._is_local_datacenter(request),
        )

    def poll[RequestT: QueryOptions, T](
        self, description: str, kind: CacheType[RequestT, T], request: RequestT, *, is_needed: bool = True
    ) -> LatestResult[T]:
        """Return the latest reply to a request that cannot block, and so is repeated at intervals."""

        async def after(last_value: T | None) -> T:
            if last_value is not None:
                await sleep(QUERY_POLL_S)
            try:
                return (await self._cache.get(kind, replace(request, max_query_time=BLOCKING_WAIT))).value
            except OUTAGE_ERRORS:
                if last_value is not None:
                    raise
            return (await self._cache.get(kind, replace(request, max_age=duration(0)))).value  # of any age

        return self.follow(
            cache_key(kind, request),
            description,
            after,
            is_needed=is_needed,
            is_local=self._is_local_datacenter(request),
        )

    def _is_local_datacenter(self, request: QueryOptions) -> bool:
        return getattr(request, "datacenter", "") in ("", self._datacenter)

    def follow[T](
        self,
        key: Hashable,
        description: str,
        fetch_next: Callable[[T | None], Awaitable[T]],
        *,
        is_needed: bool = True,
        is_local: bool = True,
    ) -> LatestResult[T]:
        """Return the latest result of `fetch_next`, which is called repeatedly with its previous result.

        `is_local` says that the data is in this datacenter. The outage of another one must not hold up the proxy.
        """
        self._round_requests[key] = is_needed or self._round_requests.get(key, False)
        if key not in self._watches:
            result: LatestResult[T] = LatestResult(what=description)
            coroutine = self._run(key, result, fetch_next, is_local=is_local)
            task = self._tasks.start_task(coroutine, f"{self._task_name}: {description}")
            task.add_done_callback(partial(self._on_watch_ended, key))
            self._watches[key] = result, task
        result, task = self._watches[key]
        if task.done():
            task.result()  # propagate bugs, so that the stream ends instead of serving stale data
        return result

    def _on_watch_ended(self, key: Hashable, task: asyncio.Task[None]) -> None:
        if not task.cancelled():  # it has failed, and the next `follow` raises its error
            self._updated_requests.add(key)
            self._on_change()

    async def _run[T](
        self, key: Hashable, result: LatestResult[T], fetch_next: Callable[[T | None], Awaitable[T]], *, is_local: bool
    ) -> None:
        logged_cause = ""
        while True:
            try:
                value = await fetch_next(result.value)
            except ConsulError as error:
                cause = str(error).rpartition(FORWARDED_ERROR_PREFIX)[2]
                if isinstance(error, UnknownToken):
                    self._on_change()  # the stream will end and log the error once
                elif cause != logged_cause and not isinstance(error, NoServers):
                    self._log_failure(
                        "Cannot read data for a proxy", proxy=self._proxy_id, data=result.what, error=cause
                    )
                self._updated_requests.add(key)
                result.failures += 1
                result.error = cause
                result.is_denied |= isinstance(error, Forbidden)
                result.is_in_outage = is_local and isinstance(error, OUTAGE_ERRORS)
                if cause != logged_cause or result.failures == PENDING_FAILURES_MAX:
                    self._on_change()
                logged_cause = cause
            else:
                if value is not result.value or result.failures:
                    self._updated_requests.add(key)
                    self._on_change()
                result.value = value
                result.failures = 0
                result.is_denied = False
                logged_cause = ""
            await sleep(backoff_s(result.failures, PAUSE_MIN_S, PAUSE_MAX_S))
