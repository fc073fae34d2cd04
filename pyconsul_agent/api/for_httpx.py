"""Transports for httpx that send `http://web.service.consul/` to a passing instance."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Generic, TypeVar

from pyconsul_agent.api.caller import finish
from pyconsul_agent.api.directory import Directory
from pyconsul_agent.api.discovery import Attempts, Destination, is_service
from pyconsul_agent.api.extras import extra
from pyconsul_agent.errors import ConsulError

with extra("httpx", "httpx"):
    import httpx

T = TypeVar("T")

UNCONNECTED = (httpx.ConnectError, httpx.ConnectTimeout)
FAILURES = (*UNCONNECTED, httpx.ReadError, httpx.WriteError, httpx.RemoteProtocolError)


class _Pools(Generic[T]):
    """The transports that do the sending."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self.by_name = {"": make()}

    def of(self, url: httpx.URL) -> T:
        """Connections are kept by address, so each name that a certificate is checked for has its own pool."""
        name = url.host if url.scheme == "https" and is_service(url.host) else ""
        return self.by_name[name] if name in self.by_name else self.by_name.setdefault(name, self._make())


class ServiceTransport(httpx.BaseTransport):
    """For `httpx.Client`. Made by `sync.Consul.httpx_transport`."""

    def __init__(self, directory: Directory, **options: Any) -> None:
        self._directory = directory
        self._pools = _Pools(partial(httpx.HTTPTransport, **options))

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """See httpx."""
        pool = self._pools.of(request.url)
        if not is_service(request.url.host):
            return pool.handle_request(request)
        attempts = finish(_attempts(self._directory, request))
        while True:
            try:
                return pool.handle_request(_addressed(request, attempts.destination))
            except FAILURES as error:
                if not attempts.advance(was_connected=not isinstance(error, UNCONNECTED)):
                    raise

    def close(self) -> None:
        """See httpx."""
        for pool in list(self._pools.by_name.values()):
            pool.close()


class AsyncServiceTransport(httpx.AsyncBaseTransport):
    """For `httpx.AsyncClient`. Made by `Consul.httpx_transport`."""

    def __init__(self, directory: Directory, **options: Any) -> None:
        self._directory = directory
        self._pools = _Pools(partial(httpx.AsyncHTTPTransport, **options))

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """See httpx."""
        pool = self._pools.of(request.url)
        if not is_service(request.url.host):
            return await pool.handle_async_request(request)
        attempts = await _attempts(self._directory, request)
        while True:
            try:
                return await pool.handle_async_request(_addressed(request, attempts.destination))
            except FAILURES as error:
                if not attempts.advance(was_connected=not isinstance(error, UNCONNECTED)):
                    raise

    async def aclose(self) -> None:
        """See httpx."""
        for pool in list(self._pools.by_name.values()):
            await pool.aclose()


async def _attempts(directory: Directory, request: httpx.Request) -> Attempts:
    host = request.url.host
    try:
        found = await directory.destinations(host, timeout_s=request.extensions.get("timeout", {}).get("connect"))
        return Attempts(found, request.method, is_replayable=isinstance(request.stream, httpx.ByteStream))
    except ConsulError as error:
        raise httpx.ConnectError(f"{host}: {error}", request=request) from error


def _addressed(request: httpx.Request, destination: Destination) -> httpx.Request:
    """A copy for one instance. The Host header and the name in the certificate stay those of the service."""
    address, port = destination
    try:
        url = request.url.copy_with(host=address, port=port or request.url.port)
    except httpx.InvalidURL as error:
        raise httpx.ConnectError(f"{request.url.host}: {error}", request=request) from error
    extensions = {"sni_hostname": request.url.host.rstrip("."), **request.extensions}
    return httpx.Request(request.method, url, headers=request.headers, stream=request.stream, extensions=extensions)
