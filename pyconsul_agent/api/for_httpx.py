"""Transports for httpx that send `http://web.service.consul/` to a passing instance."""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from typing import Any, Generic, TypeVar

from pyconsul_agent.api.caller import run_blocking
from pyconsul_agent.api.directory import Directory
from pyconsul_agent.api.discovery import CANCEL_IS_TIMEOUT_AFTER_S, Attempts, Destination, is_service, name_instance
from pyconsul_agent.api.extras import require_extra
from pyconsul_agent.env import boot_clock
from pyconsul_agent.errors import ConsulError

with require_extra("httpx", "httpx"):
    import httpx

T = TypeVar("T")

ADDRESSES_MAX = 4096
CONNECT_ERRORS = (httpx.ConnectError, httpx.ConnectTimeout)
TRANSPORT_ERRORS = (*CONNECT_ERRORS, httpx.ReadError, httpx.WriteError, httpx.RemoteProtocolError)


class _Pools(Generic[T]):
    """The underlying httpx transports, each with its own connection pool."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self.by_name = {"": make()}

    def of(self, scheme: str, host: str) -> T:
        """Return the transport for a host.

        httpx pools connections by address, so each TLS service name needs a separate pool.
        """
        name = host if scheme == "https" and is_service(host) else ""
        return self.by_name[name] if name in self.by_name else self.by_name.setdefault(name, self._make())


class ServiceTransport(httpx.BaseTransport):
    """A load-balancing transport for `httpx.Client`, created by `sync.Consul.httpx_transport`."""

    def __init__(self, directory: Directory, **options: Any) -> None:
        self._directory = directory
        self._pools = _Pools(partial(httpx.HTTPTransport, **options))

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request. If its host is a service name, pick an instance and retry on others when that is safe."""
        host = request.url.host
        pool = self._pools.of(request.url.scheme, host)
        if not is_service(host):
            return pool.handle_request(request)
        attempts = run_blocking(_plan_attempts(self._directory, host, request))
        while True:
            try:
                with _track_outcome(attempts, host):
                    return pool.handle_request(_request_for_instance(request, host, attempts.destination))
            except TRANSPORT_ERRORS as error:
                if not attempts.advance(was_connected=not isinstance(error, CONNECT_ERRORS)):
                    raise

    def close(self) -> None:
        """Close all connection pools."""
        for pool in list(self._pools.by_name.values()):
            pool.close()


class AsyncServiceTransport(httpx.AsyncBaseTransport):
    """A load-balancing transport for `httpx.AsyncClient`, created by `Consul.httpx_transport`."""

    def __init__(self, directory: Directory, **options: Any) -> None:
        self._directory = directory
        self._pools = _Pools(partial(httpx.AsyncHTTPTransport, **options))

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request. If its host is a service name, pick an instance and retry on others when that is safe."""
        host = request.url.host
        pool = self._pools.of(request.url.scheme, host)
        if not is_service(host):
            return await pool.handle_async_request(request)
        attempts = await _plan_attempts(self._directory, host, request)
        while True:
            try:
                with _track_outcome(attempts, host):
                    return await pool.handle_async_request(_request_for_instance(request, host, attempts.destination))
            except TRANSPORT_ERRORS as error:
                if not attempts.advance(was_connected=not isinstance(error, CONNECT_ERRORS)):
                    raise

    async def aclose(self) -> None:
        """Close all connection pools."""
        for pool in list(self._pools.by_name.values()):
            await pool.aclose()


@contextmanager
def _track_outcome(attempts: Attempts, host: str) -> Iterator[None]:
    """Record whether the instance responds to the request made in the block, and add its address to any error."""
    started_at = boot_clock.now()
    try:
        yield
    except httpx.TransportError as error:
        if isinstance(error, httpx.ReadTimeout | httpx.WriteTimeout):
            attempts.note_timeout()
        name_instance(error, host, attempts.destination)
        raise
    except CancelledError:
        if boot_clock.now() - started_at >= CANCEL_IS_TIMEOUT_AFTER_S:
            attempts.note_timeout()
        raise
    attempts.note_response()


async def _plan_attempts(directory: Directory, host: str, request: httpx.Request) -> Attempts:
    try:
        destinations = await directory.destinations(
            host, timeout_s=request.extensions.get("timeout", {}).get("connect")
        )
        return Attempts(destinations, request.method, is_replayable=isinstance(request.stream, httpx.ByteStream))
    except ConsulError as error:
        raise httpx.ConnectError(f"{host}: {error}", request=request) from error


class _InstanceURL(httpx.URL):
    """A service's URL with an instance's host and port, which is where httpx's transports connect.

    `copy_with` would parse the whole URL again, which takes a tenth of the time of a request.
    """

    def __init__(self, url: httpx.URL, destination: Destination) -> None:
        super().__init__(url)
        self._instance_host = _raw_host(destination[0])
        self._instance_port = destination[1] or url.port

    @property
    def raw_host(self) -> bytes:
        return self._instance_host

    @property
    def port(self) -> int | None:
        return self._instance_port


@lru_cache(ADDRESSES_MAX)
def _raw_host(address: str) -> bytes:
    """Encode an address as a URL host. Raises InvalidURL."""
    return httpx.URL(scheme="http", host=address).raw_host


def _request_for_instance(request: httpx.Request, host: str, destination: Destination) -> httpx.Request:
    """Return a copy of the request addressed to one instance. The Host header and TLS server name are unchanged."""
    instance_request = object.__new__(httpx.Request)  # `copy.copy` would leave out the body
    vars(instance_request).update(vars(request))
    instance_request.extensions = {"sni_hostname": host.rstrip("."), **request.extensions}
    try:
        instance_request.url = _InstanceURL(request.url, destination)
    except httpx.InvalidURL as error:
        raise httpx.ConnectError(f"{host}: {error}", request=request) from error
    return instance_request
