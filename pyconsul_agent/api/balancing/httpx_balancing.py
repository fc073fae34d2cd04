"""The logic of the transports for httpx and httpx2, which have the same interface but separate classes.

This module imports neither library. `for_httpx.py` and `for_httpx2.py` pass in theirs.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, lru_cache, partial
from types import ModuleType
from typing import Any

from pyconsul_agent.api.balancing.directory import Directory
from pyconsul_agent.api.balancing.discovery import (
    CANCEL_IS_TIMEOUT_AFTER_S,
    Attempts,
    Destination,
    is_service,
    name_instance,
)
from pyconsul_agent.api.caller import run_blocking
from pyconsul_agent.env import boot_clock
from pyconsul_agent.errors import ConsulError

ADDRESSES_MAX = 4096


class _Pools:
    """The underlying httpx transports, each with its own connection pool."""

    def __init__(self, make: Callable[[], Any]) -> None:
        self._make = make
        self.by_name = {"": make()}

    def of(self, scheme: str, host: str) -> Any:
        """Return the transport for a host.

        httpx pools connections by address, so each TLS service name needs a separate pool.
        """
        name = host if scheme == "https" and is_service(host) else ""
        return self.by_name[name] if name in self.by_name else self.by_name.setdefault(name, self._make())


class Balancer:
    """The methods of a load-balancing transport for the library's `Client`."""

    library: ModuleType

    def __init__(self, directory: Directory, **options: Any) -> None:
        self._directory = directory
        self._pools = _Pools(partial(self.library.HTTPTransport, **options))

    def handle_request(self, request: Any) -> Any:
        """Send a request. If its host is a service name, pick an instance and retry on others when that is safe."""
        library = self.library
        host = request.url.host
        pool = self._pools.of(request.url.scheme, host)
        if not is_service(host):
            return pool.handle_request(request)
        attempts = run_blocking(_plan_attempts(library, self._directory, host, request))
        while True:
            try:
                with _track_outcome(library, attempts, host):
                    return pool.handle_request(_request_for_instance(library, request, host, attempts.destination))
            except library.TransportError as error:
                if not _advance(library, attempts, error):
                    raise

    def close(self) -> None:
        """Close all connection pools."""
        for pool in list(self._pools.by_name.values()):
            pool.close()


class AsyncBalancer:
    """The methods of a load-balancing transport for the library's `AsyncClient`."""

    library: ModuleType

    def __init__(self, directory: Directory, **options: Any) -> None:
        self._directory = directory
        self._pools = _Pools(partial(self.library.AsyncHTTPTransport, **options))

    async def handle_async_request(self, request: Any) -> Any:
        """Send a request. If its host is a service name, pick an instance and retry on others when that is safe."""
        library = self.library
        host = request.url.host
        pool = self._pools.of(request.url.scheme, host)
        if not is_service(host):
            return await pool.handle_async_request(request)
        attempts = await _plan_attempts(library, self._directory, host, request)
        while True:
            try:
                with _track_outcome(library, attempts, host):
                    instance_request = _request_for_instance(library, request, host, attempts.destination)
                    return await pool.handle_async_request(instance_request)
            except library.TransportError as error:
                if not _advance(library, attempts, error):
                    raise

    async def aclose(self) -> None:
        """Close all connection pools."""
        for pool in list(self._pools.by_name.values()):
            await pool.aclose()


def _advance(library: ModuleType, attempts: Attempts, error: Exception) -> bool:
    """Move on to the next instance if the error allows it. Return whether to send the request again."""
    if isinstance(error, library.ConnectError | library.ConnectTimeout):
        return attempts.advance(was_connected=False)
    if isinstance(error, library.ReadError | library.WriteError | library.RemoteProtocolError):
        return attempts.advance(was_connected=True)
    return False


@contextmanager
def _track_outcome(library: ModuleType, attempts: Attempts, host: str) -> Iterator[None]:
    """Record whether the instance responds to the request made in the block, and add its address to any error."""
    started_at = boot_clock.now()
    try:
        yield
    except library.TransportError as error:
        if isinstance(error, library.ReadTimeout | library.WriteTimeout):
            attempts.note_timeout()
        name_instance(error, host, attempts.destination)
        raise
    except CancelledError:
        if boot_clock.now() - started_at >= CANCEL_IS_TIMEOUT_AFTER_S:
            attempts.note_timeout()
        raise
    attempts.note_response()


async def _plan_attempts(library: ModuleType, directory: Directory, host: str, request: Any) -> Attempts:
    try:
        destinations = await directory.destinations(
            host, timeout_s=request.extensions.get("timeout", {}).get("connect")
        )
        return Attempts(destinations, request.method, is_replayable=isinstance(request.stream, library.ByteStream))
    except ConsulError as error:
        raise library.ConnectError(f"{host}: {error}", request=request) from error


class _InstanceURL:
    """A mixin for a service's URL with an instance's host and port, which is where httpx's transports connect.

    `copy_with` would parse the whole URL again, which takes a tenth of the time of a request.
    """

    instance_host: bytes
    instance_port: int | None

    @property
    def raw_host(self) -> bytes:
        return self.instance_host

    @property
    def port(self) -> int | None:
        return self.instance_port


@cache
def _instance_url_class(library: ModuleType) -> type:
    return type("InstanceURL", (_InstanceURL, library.URL), {})


@lru_cache(ADDRESSES_MAX)
def _raw_host(library: ModuleType, address: str) -> bytes:
    """Encode an address as a URL host. Raises InvalidURL."""
    raw_host: bytes = library.URL(scheme="http", host=address).raw_host
    return raw_host


def _request_for_instance(library: ModuleType, request: Any, host: str, destination: Destination) -> Any:
    """Return a copy of the request addressed to one instance. The Host header and TLS server name are unchanged."""
    url = _instance_url_class(library)(request.url)
    url.instance_port = destination[1] or request.url.port
    try:
        url.instance_host = _raw_host(library, destination[0])
    except library.InvalidURL as error:
        raise library.ConnectError(f"{host}: {error}", request=request) from error
    instance_request = object.__new__(library.Request)  # `copy.copy` would leave out the body
    vars(instance_request).update(vars(request))
    instance_request.extensions = {"sni_hostname": host.rstrip("."), **request.extensions}
    instance_request.url = url
    return instance_request
