"""Enforces `limits.request_limits`: the reads and writes per second that one server accepts from all callers."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.errors import RETRY_ELSEWHERE, RETRY_LATER, RPCError
from pyconsul_agent.primitives.rate import TokenBucket
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.telemetry.log_limits import LimitLog
from pyconsul_agent.telemetry.meters import RPCMeter

BURST_S = 10
"""The allowed burst, as a number of seconds' worth of requests."""
BURST_MAX = 2**31

EXEMPT_METHOD_PREFIXES = (
    "Status.",
    "Operator.",
    "ACL.TokenRead",
    "ACL.PolicyResolve",
    "ACL.RoleResolve",
    "ACL.GetPolicy",
)
"""Methods exempt from limits, so that an overloaded cluster stays operable and load cannot trigger the
ACL down policy.
"""


class RequestRates(Record):
    """Limits in requests per second. A negative rate means no limit. `mode` is disabled, permissive or enforcing."""

    mode: str = "disabled"
    read: float = -1.0
    write: float = -1.0


class RequestLimiter:
    """Limits the request rate with one token bucket for reads and one for writes."""

    def __init__(
        self, rates: RequestRates, now: Callable[[], float], is_leader: Callable[[], bool], meter: RPCMeter, log: Log
    ) -> None:
        self._now = now
        self._is_leader = is_leader
        self._meter = meter
        self.limit_log = LimitLog(now, log.warn, "RPC exceeded allowed rate limit")
        self._reads = TokenBucket(-1, 0, now())
        self._writes = TokenBucket(-1, 0, now())
        self.set_rates(rates)

    def set_rates(self, rates: RequestRates) -> None:
        """Apply these rates from now on."""
        self._mode = rates.mode
        self.active = rates.mode != "disabled"
        self.limits_reads = self.active and rates.read >= 0
        self.limits_writes = self.active and rates.write >= 0
        for bucket, rate in ((self._reads, rates.read), (self._writes, rates.write)):
            burst = int(min(max(rate * BURST_S, 1), BURST_MAX)) if rate > 0 else 0
            bucket.set_limits(rate, burst, self._now())

    def admit(self, method_name: str, source: str, *, is_read: bool) -> None:
        """Count a request. Raises RPCError if it exceeds an enforced limit."""
        if method_name.startswith(EXEMPT_METHOD_PREFIXES) or (self._reads if is_read else self._writes).take(
            self._now()
        ):
            return
        kind = "global/read" if is_read else "global/write"
        is_enforced = self._mode == "enforcing"
        self._meter.over_limit(kind, self._mode)
        key = f"limits.request_limits.{'read' if is_read else 'write'}_rate"
        client = source.rpartition(":")[0] or source
        self.limit_log.record_hit(
            client,
            key,
            is_refused=is_enforced,
            rpc=method_name,
            source_addr=source,
            limit_type=kind,
            limit_enforced=is_enforced,
        )
        if is_enforced:
            raise RPCError(RETRY_LATER if not is_read and self._is_leader() else RETRY_ELSEWHERE)
