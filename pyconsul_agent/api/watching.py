"""`Watch`: repeated blocking queries as an iterator of values."""

from __future__ import annotations

import math

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.calls import Call
from pyconsul_agent.api.errors import RequestFailed, RequestTimeout, is_passing
from pyconsul_agent.api.transport import CONNECT_TIMEOUT_S, JITTER
from pyconsul_agent.primitives.backoff import backoff_s
lazy from pyconsul_agent.api.log import LOG

WAIT_S = 60.0
FAILOVER_WAIT_S = 10.0
"""The blocking query wait time for a client with several agents.

It is shorter because a frozen agent is only detected when a query is overdue.
"""
PAUSE_S = 0.1
PAUSE_S_MAX = 10.0
POLL_S = 1.0
"""The polling interval for endpoints that do not support blocking queries."""
_NO_VALUE = sentinel("_NO_VALUE")


def wait_text(seconds: float) -> str:
    """Format the `wait` parameter of a blocking query. The minimum is 1 ms, because 0 would mean five minutes."""
    return f"{max(round(seconds * 1000), 1)}ms" if seconds % 1 or seconds < 1 else f"{seconds:.0f}s"


def longest_wait_s(caller: Caller) -> float:
    """Return how long a blocking query of this caller waits for a change."""
    return FAILOVER_WAIT_S if caller.connection is not None and caller.connection.fallbacks else WAIT_S


class Watch[T]:
    """Produces the current result of a read, followed by each changed result. Intermediate values may be skipped."""

    def __init__(self, caller: Caller, call: Call[T]) -> None:
        if call.method != "GET":
            raise TypeError(f"only reads can be watched, not {call.method} {call.path}")
        self._caller = caller
        self._call = call
        self._wait_s = longest_wait_s(caller)
        self._last_value: object = _NO_VALUE
        self.is_filtered: bool | None = False
        """Whether ACLs filtered out part of the last response."""
        self.failure: RequestFailed | None = None
        """The error that `next` is retrying after, or None while Consul responds."""

    async def next(self) -> T:
        """Return the next value, retrying during outages.

        Raises APIError for permanent errors, or RequestTimeout when the call's timeout expires.
        """
        caller = self._caller
        call = self._call
        end = caller.now() + (math.inf if call.timeout_s is None else call.timeout_s)
        index = 0  # since the last value Consul may have restarted with a lower index
        failures = 0
        while True:
            started_at = caller.now()
            try:
                value, new_index = await self._read(index, end - started_at)
            except RequestFailed as error:
                if not is_passing(error) or caller.now() >= end:
                    raise
                self.failure = error
                if not failures:
                    LOG.warning("the watch of %s is waiting for Consul: %s", call.path, error)
                index = 0
                pause_s = backoff_s(failures, PAUSE_S, PAUSE_S_MAX)
                failures += 1
            else:
                self.failure = None
                comparison_key = value if call.essence is None else call.essence(value)
                if comparison_key != self._last_value:
                    self._last_value = comparison_key
                    return value
                if caller.now() >= end:
                    raise RequestTimeout(f"{call.path} did not change within {call.timeout_s:g} s")
                waited_s = caller.now() - started_at if new_index == index else math.inf
                has_blocked = new_index and waited_s >= POLL_S
                pause_s = 0 if has_blocked else POLL_S
                failures = 0
                # A snapshot restore ends the wait early with the old result, and the new index may be lower.
                index = 0 if new_index < index or waited_s < self._wait_s - POLL_S else new_index
            if pause_s:
                await caller.pause(max(min(pause_s, end - caller.now()), 0))

    async def _read(self, index: int, left_s: float) -> tuple[T, int]:
        call = self._call
        wait_s = max(min(self._wait_s, left_s), 0)
        target = call.target(index=index, wait=wait_text(wait_s)) if index else call.target()
        limit_s = wait_s * JITTER + (CONNECT_TIMEOUT_S if left_s > self._wait_s else POLL_S)
        reply = await self._caller.send_call(call, target, limit_s)
        self.is_filtered = reply.is_filtered
        return await self._caller.result(call, reply), reply.index if call.is_blocking else 0
