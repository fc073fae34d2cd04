"""Transports for httpx that send `http://web.service.consul/` to a passing instance."""

from __future__ import annotations

from pyconsul_agent.api.balancing.httpx_balancing import AsyncBalancer, Balancer
from pyconsul_agent.api.extras import require_extra

with require_extra("httpx", "httpx"):
    import httpx


class ServiceTransport(Balancer, httpx.BaseTransport):
    """A load-balancing transport for `httpx.Client`, created by `sync.Consul.httpx_transport`."""

    library = httpx


class AsyncServiceTransport(AsyncBalancer, httpx.AsyncBaseTransport):
    """A load-balancing transport for `httpx.AsyncClient`, created by `Consul.httpx_transport`."""

    library = httpx
