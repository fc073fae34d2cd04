"""`Consul`: the client for applications with asyncio, for any Consul (docs/guides/python-client.md)."""

from __future__ import annotations

import os
import ssl
from typing import TYPE_CHECKING, Any, NoReturn, Self

import aiohttp

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.client import Client
from pyconsul_agent.api.connection import Connection, checked_token, from_environment
from pyconsul_agent.api.durations import Duration, seconds_of
from pyconsul_agent.api.resolver import AsyncDirectory, ServiceConnector, ServiceResolver
from pyconsul_agent.api.transport import CLOSED, Reply, limit_of
from pyconsul_agent.api.transports.aio import AiohttpTransport
from pyconsul_agent.api.transports.lanes import Limits
from pyconsul_agent.errors import ConsulError

if TYPE_CHECKING:
    import httpx

    from pyconsul_agent.api.connect.service import ServiceTLS


class Consul(Client):
    """`async with Consul() as consul`, or `consul = Consul()` and `await consul.aclose()` at the end.

    Without a URL it is found by $CONSUL_HTTP_ADDR, as Consul's own programs do. It connects at its first call.
    """

    def __init__(
        self,
        url: str = "",
        *,
        token: str = "",
        tls: ssl.SSLContext | None = None,
        timeout: Duration | None = None,
        limits: Limits | None = None,
    ) -> None:
        """`timeout` is that of calls without one of their own; `limits` bound its connections. Raises ConfigError."""
        self._use(from_environment(os.environ, url, token, tls), timeout, limits)

    @classmethod
    def of(cls, connection: Connection) -> Self:
        """A client that reads no environment variable."""
        self = cls.__new__(cls)
        self._use(connection, None)
        return self

    def _use(self, connection: Connection, timeout: Duration | None, limits: Limits | None = None) -> None:
        self._connection, self._limits = connection, limits
        self._timeout_s = None if timeout is None else seconds_of(timeout)
        self._transport: AiohttpTransport | None = None
        self._is_entered = self._is_closed = False
        super().__init__(Caller(self))
        self._directory = AsyncDirectory(self._caller, connection)

    def __repr__(self) -> str:
        return f"Consul({self.url!r})"

    @property
    def url(self) -> str:
        """Of its HTTP API."""
        return self._connection.url

    async def __aenter__(self) -> Self:
        if self._is_entered:
            raise ConsulError("this Consul is open already")
        self._is_entered, self._is_closed = True, False
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close its connections. Calls and watches that wait in other tasks raise ConsulError."""
        self._is_entered, self._is_closed = False, True
        transport, self._transport = self._transport, None
        try:
            await self._directory.close()
        finally:
            if transport is not None:
                await transport.close()

    if not TYPE_CHECKING:

        def __enter__(self) -> NoReturn:
            raise TypeError("this Consul needs `async with`; without asyncio use pyconsul_agent.sync.Consul")

        __exit__ = __enter__

    async def send(
        self, method: str, target: str, body: bytes = b"", *, timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        """Any request: `target` is path and query. Returns the answer whatever its status. Raises NoAnswer."""
        if self._is_closed:
            raise ConsulError(f"{CLOSED}: it is used outside of `async with`, or after `aclose`")
        if self._transport is None:
            self._transport = AiohttpTransport(self._connection, self._limits)
        limit = limit_of(target, timeout, self._timeout_s)
        return await self._transport.send(method, target, body, timeout=limit, token=checked_token(token))

    def resolver(self, *, dns: tuple[str, int] | None = None) -> ServiceResolver:
        """For `aiohttp.TCPConnector(resolver=...)`: `http://web.service.consul/` goes to a passing instance.

        With `dns`, host and port of Consul's DNS interface, that is asked, which knows prepared queries too.
        """
        return ServiceResolver(self._caller, dns, directory=self._directory)

    def connector(self, *, dns: tuple[str, int] | None = None) -> aiohttp.TCPConnector:
        """For `aiohttp.ClientSession(connector=...)`: `resolver` for every request.

        A connection that was kept would go on to an instance that has become critical.
        """
        return ServiceConnector(self.resolver(dns=dns))

    def httpx_transport(self, **options: Any) -> httpx.AsyncBaseTransport:
        """For `httpx.AsyncClient(transport=...)`: service names as hosts. Takes the options of `AsyncHTTPTransport`."""
        from pyconsul_agent.api.for_httpx import AsyncServiceTransport

        return AsyncServiceTransport(self._directory, **options)

    def tls(self, service: str) -> ServiceTLS:
        """Mutual TLS as this service, with certificates that renew themselves: `async with consul.tls("web")`."""
        from pyconsul_agent.api.connect.service import ServiceTLS

        return ServiceTLS(self._caller, service, self._directory)
