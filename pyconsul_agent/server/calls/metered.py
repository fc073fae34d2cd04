"""Wraps the dispatcher and the endpoints to count and time RPCs, so that neither knows of metrics."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from pyconsul_agent.env.base import Address, Clock
from pyconsul_agent.errors import RPCRateExceeded
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.rpc.requests import RequestDispatcher
from pyconsul_agent.server.calls.request_limits import RequestLimiter
from pyconsul_agent.server.protocols import Endpoint
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.telemetry.meters import RPCMeter


class Dispatch(RequestDispatcher, Protocol):
    """The interface of the metered dispatcher, implemented by `server.calls.dispatch.Dispatcher`."""

    async def call[RequestT, ReplyT](self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT: ...

    def is_read(self, method_name: str) -> bool:
        """Return whether this is the name of a known read method."""


class MeteredDispatch:
    """Adds metrics and rate limits to a dispatcher. Each use of `call` counts as a call by this server's own agent."""

    def __init__(self, inner: Dispatch, meter: RPCMeter, clock: Clock, limiter: RequestLimiter) -> None:
        self.limiter = limiter
        self._inner = inner
        self._meter = meter
        self._now = clock.monotonic

    async def call[RequestT, ReplyT](self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Rate-limit and measure `Dispatcher.call`."""
        started_at = self._now()
        has_failed = True
        was_rate_limited = False
        read = method.is_read
        try:
            if self.limiter.active:
                self.limiter.admit(method.name, "local", is_read=read)
            reply = await self._inner.call(method, request)
            has_failed = False
            return reply
        except RPCRateExceeded:
            was_rate_limited = True
            raise
        finally:
            meter = self._meter
            meter.record_own_call(failed=has_failed, rate_limited=was_rate_limited)
            is_consistent = read and request.require_consistent  # type: ignore[attr-defined]
            meter.record_request(self._now() - started_at, read=read, consistent=is_consistent, failed=has_failed)

    async def serve(self, method_name: str, body: bytes, peer: Address) -> bytes:
        """Rate-limit and measure `Dispatcher.serve`."""
        started_at = self._now()
        has_failed = True
        self._meter.record_network_call()
        try:
            if self.limiter.active:
                self.limiter.admit(method_name, peer[0], is_read=self._inner.is_read(method_name))
            reply = await self._inner.serve(method_name, body, peer)
            has_failed = False
            return reply
        finally:
            read = self._inner.is_read(method_name)
            self._meter.record_request(self._now() - started_at, read=read, consistent=False, failed=has_failed)


LOOKUP_METHODS = {methods.CATALOG_SERVICE_NODES.name: "catalog", methods.HEALTH_SERVICE_NODES.name: "health"}


def meter_endpoints(endpoints: Sequence[Endpoint], meter: RPCMeter, clock: Clock) -> list[Endpoint]:
    """Return the endpoints, with metrics added to those that Consul measures. Forwarding time is not included."""
    return [_meter_endpoint(endpoint, meter, clock.monotonic) for endpoint in endpoints]


def _meter_endpoint(endpoint: Endpoint, meter: RPCMeter, now: Callable[[], float]) -> Endpoint:
    name = endpoint.method.name
    metric = endpoint.method.metric
    run = endpoint.run
    if metric:
        samples = meter.method(metric)

        async def timed_handler(request: Any, **caller: Any) -> Any:
            started_at = now()
            try:
                return await run(request, **caller)
            finally:
                samples.add((now() - started_at) * 1000)

        return replace(endpoint, run=timed_handler)
    if name in LOOKUP_METHODS:

        async def counted_handler(request: Any, **caller: Any) -> Any:
            reply = await run(request, **caller)
            _count_lookup(meter, name, request, reply)
            return reply

        return replace(endpoint, run=counted_handler)
    return endpoint


def _count_lookup(meter: RPCMeter, name: str, request: Any, reply: Any) -> None:
    api_name = LOOKUP_METHODS[name]
    kind = f"{api_name}.{'connect' if request.connect else 'service'}"
    tags = request.service_tags or ((request.service_tag,) if request.service_tag else ())
    was_found = bool(reply.nodes if api_name == "health" else reply.service_nodes)
    meter.record_lookup(kind, request.service_name, tags, uses_legacy_tag=not request.service_tags, found=was_found)
