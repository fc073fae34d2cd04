"""The time limits of a call that is retried, at a client agent or at a server that forwards it.

A call waits for a leader or a server until `rpc_hold_timeout`. A blocking query also has its own `wait`. The two limits
are separate: the time that a query was blocked is not spent waiting for a server, and a retry does not restart its
`wait`.
"""

from __future__ import annotations

import asyncio

from pyconsul_agent.errors import Disconnected, RPCError, ServerStopping, Unsent
from pyconsul_agent.structs.methods import CATALOG_NODE_SERVICES, HEALTH_SERVICE_NODES
from pyconsul_agent.structs.requests import QueryOptions, is_cache_refresh, wait_s_of, with_wait, without_wait

BLOCKED_AFTER_S = 1.0
"""A blocking query that fails later than this had been accepted, and was waiting for a change."""
NEGLIGIBLE_DELAY_S = 0.05
"""An attempt that begins this early keeps the whole `wait`, so that its request need not be encoded again."""
LOOKUP_METHODS = frozenset({HEALTH_SERVICE_NODES.name, CATALOG_NODE_SERVICES.name})
LOOKUP_TIMEOUT_S = 2.0
"""After this time, a stale read by one of those methods is sent to another server.

It needs no leader, so its server has probably lost power or is paused. DNS clients give up before a probe shows that.
"""


def is_lookup(method_name: str, request: object) -> bool:
    """Return whether `LOOKUP_TIMEOUT_S` applies to a call."""
    if method_name not in LOOKUP_METHODS or not isinstance(request, QueryOptions):
        return False
    return request.allow_stale and not request.min_query_index


def watches_leader(request: object) -> bool:
    """Return whether a request is a read that must fail when the leader is lost, because a lock may depend on it."""
    if not isinstance(request, QueryOptions) or request.allow_stale:
        return False
    return request.min_query_index > 0 or request.require_consistent


def is_interruption(error: RPCError) -> bool:
    """Return whether a server ended a call that had reached it, without having waited for a leader."""
    return isinstance(error, Disconnected | ServerStopping) and not isinstance(error, Unsent)


class Retries[RequestT]:
    """Tracks one call's attempts. `started_at` is the event loop's time at which the first attempt began."""

    __slots__ = ("_attempt_started_at", "_has_failed", "_request", "_started_at", "_waiting_since")

    def __init__(self, request: RequestT, started_at: float) -> None:
        self._request = request
        self._started_at = self._attempt_started_at = self._waiting_since = started_at
        self._has_failed = False

    @property
    def waited_s(self) -> float:
        """How long the call has been waiting for a leader or a server."""
        return _now() - self._waiting_since

    def note_failure(self, *, was_interrupted: bool) -> bool:
        """Record that an attempt has failed, and return whether the wait for a server starts only now.

        It does after the first interruption, however long that attempt took, and whenever a blocked query is
        interrupted. A query that blocks for minutes can so outlast any number of restarts.
        """
        now = _now()
        could_block = self._attempt_started_at < self._wait_ends_at()
        was_blocked = could_block and now - self._attempt_started_at >= BLOCKED_AFTER_S
        starts_waiting = was_interrupted and (was_blocked or not self._has_failed)
        self._has_failed = True
        if starts_waiting:
            self._waiting_since = now
        return starts_waiting

    def next_request(self) -> RequestT:
        """Begin another attempt, and return its request. A blocking query gets only the rest of its `wait`.

        A cache's refresh does not block again. The next server may have other rows at the same index, because it
        was restarted with another `default_policy`, or restored in the meantime.
        """
        self._attempt_started_at = _now()
        request = self._request
        if not isinstance(request, QueryOptions) or request.min_query_index <= 0:
            return request
        if is_cache_refresh(request):
            return without_wait(request)
        if self._attempt_started_at - self._started_at < NEGLIGIBLE_DELAY_S:
            return request
        return with_wait(request, self._wait_ends_at() - self._attempt_started_at)

    def _wait_ends_at(self) -> float:
        request = self._request
        if not isinstance(request, QueryOptions) or request.min_query_index <= 0:
            return self._started_at
        return self._started_at + wait_s_of(request)


def _now() -> float:
    return asyncio.get_running_loop().time()
