"""Transports for httpx2 that send `http://web.service.consul/` to a passing instance."""

from __future__ import annotations

from pyconsul_agent.api.balancing.httpx_balancing import AsyncBalancer, Balancer
from pyconsul_agent.api.extras import require_extra

with require_extra("httpx2", "httpx2"):
    import httpx2


class ServiceTransport(Balancer, httpx2.BaseTransport):
    """A load-balancing transport for `httpx2.Client`, created by `sync.Consul.httpx2_transport`."""

    library = httpx2


class AsyncServiceTransport(AsyncBalancer, httpx2.AsyncBaseTransport):
    """A load-balancing transport for `httpx2.AsyncClient`, created by `Consul.httpx2_transport`."""

    library = httpx2
