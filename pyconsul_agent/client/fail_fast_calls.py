"""A client agent's RPC reads that do not wait for a leader. They serve DNS, whose clients give up in seconds."""

from __future__ import annotations

from pyconsul_agent.client.router import Router
from pyconsul_agent.errors import NoLeader, RPCRateExceeded
from pyconsul_agent.structs.methods import STATUS_LEADER, Method
from pyconsul_agent.structs.requests import DCSpecificRequest, QueryMeta, QueryOptions
from pyconsul_agent.telemetry.meters import RPCMeter


class FailFastCalls:
    """Makes reads that fail promptly if there is no leader. Implements `agent.delegate.RPCCaller`.

    A server blocks a default-consistency read until there is a leader. Once the leader is known to be missing, each
    such read is therefore preceded by `Status.Leader`, which never blocks.
    """

    def __init__(self, router: Router, meter: RPCMeter, datacenter: str) -> None:
        self._datacenter = datacenter
        self._router = router
        self._meter = meter

    async def call[RequestT, ReplyT](self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Call a server. Raises RPCError."""
        router = self._router
        has_failed = True
        was_rate_limited = False
        try:
            if router.lacks_leader and self._needs_leader(request):
                await self._require_leader()
            reply = await router.call(method, request, wait_for_leader=False)
            if isinstance(reply, QueryMeta) and not reply.known_leader:
                router.lacks_leader = True
            has_failed = False
            return reply
        except RPCRateExceeded:
            was_rate_limited = True
            raise
        finally:
            self._meter.record_own_call(failed=has_failed, rate_limited=was_rate_limited)

    def _needs_leader(self, request: object) -> bool:
        is_local_datacenter = getattr(request, "datacenter", "") in ("", self._datacenter)
        return is_local_datacenter and isinstance(request, QueryOptions) and not request.allow_stale

    async def _require_leader(self) -> None:
        if not await self._router.call(STATUS_LEADER, DCSpecificRequest(), wait_for_leader=False):
            raise NoLeader
        self._router.lacks_leader = False
