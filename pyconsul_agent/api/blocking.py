"""`sync.Consul`: the client for programs without asyncio, for any Consul (docs/guides/python-client.md)."""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, closing, contextmanager
from typing import TYPE_CHECKING, Any, Self, Unpack

from pyconsul_agent.api.caller import BlockingCaller, finish
from pyconsul_agent.api.calls import ReadOptions
from pyconsul_agent.api.client import BlockingClient
from pyconsul_agent.api.connection import Connection, checked_token, with_fallbacks
from pyconsul_agent.api.directory import BlockingDirectory
from pyconsul_agent.api.discovery import Address
from pyconsul_agent.api.durations import Duration, seconds_of
from pyconsul_agent.api.errors import NoAnswer, PermissionDenied
from pyconsul_agent.api.extras import dependencies
from pyconsul_agent.api.failover import Agents, Route
from pyconsul_agent.api.kv_calls import read_tree
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.releases import Retries
from pyconsul_agent.api.transport import Reply, limit_of
from pyconsul_agent.api.transports.blocking import HTTPTransport
from pyconsul_agent.api.transports.lanes import Limits

if TYPE_CHECKING:
    import httpx
    from pydantic_settings import BaseSettings, PydanticBaseSettingsSource
    from requests.adapters import HTTPAdapter

    from pyconsul_agent.api.connect import service as connect
    from pyconsul_agent.env.loop_thread import LoopThread


class Consul(BlockingClient):
    """`consul = Consul()`, once for the program: threads and forked workers may share it. `with` closes it at the end.

    Without a URL it is found by $CONSUL_HTTP_ADDR, as Consul's own programs do. It connects at its first call.
    With several URLs it fails over between those agents.
    """

    def __init__(
        self,
        url: str | Sequence[str] = "",
        *,
        token: str = "",
        tls: ssl.SSLContext | None = None,
        timeout: Duration | None = None,
        limits: Limits | None = None,
    ) -> None:
        """`timeout` is the default for all calls; `limits` caps its connections. Raises ConfigError."""
        self._use(with_fallbacks(os.environ, url, token, tls), timeout, limits)

    @classmethod
    def of(cls, connection: Connection, *, timeout: Duration | None = None, limits: Limits | None = None) -> Self:
        """A client that reads no environment variable."""
        self = cls.__new__(cls)
        self._use(connection, timeout, limits)
        return self

    def _use(self, connection: Connection, timeout: Duration | None, limits: Limits | None = None) -> None:
        self._connection, self._limits = connection, limits
        self._timeout_s = None if timeout is None else seconds_of(timeout)
        self._agents = Agents(connection)
        self._transports = [HTTPTransport(each, limits) for each in self._agents.connections]
        super().__init__(BlockingCaller(self))
        self._retries = Retries(self._caller)
        self._caller.connection, self._caller.retry_release = connection, self._retries.start
        self._directory = BlockingDirectory(self._caller, connection)

    def __repr__(self) -> str:
        return f"sync.Consul({self.url!r})"

    def __getstate__(self) -> tuple[Connection, float | None, Limits | None]:
        """A copy, or a pickle for another process, has the address and the token, and connections of its own."""
        return self._connection, self._timeout_s, self._limits

    def __setstate__(self, state: tuple[Connection, float | None, Limits | None]) -> None:
        self._use(*state)

    @property
    def url(self) -> str:
        """The URL of its HTTP API; the first, if it has several."""
        return self._connection.url

    def __enter__(self) -> Self:
        if self._transports[0].is_closed:
            self._transports = [HTTPTransport(each, self._limits) for each in self._agents.connections]
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close its connections. Calls and watches that wait in other threads raise ConsulError."""
        for transport in self._transports:
            transport.close()
        finish(self._retries.close())
        self._directory.close()

    def send(
        self, method: str, target: str, body: bytes = b"", *, timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        """Send any request; `target` is path and query. Returns the response regardless of status. Raises NoAnswer."""
        route = Route(self._agents, method, target, limit_of(target, timeout, self._timeout_s))
        while True:
            transport = self._transports[route.position]
            try:
                return route.note(
                    transport.send(method, target, body, timeout=route.timeout, token=checked_token(token))
                )
            except NoAnswer as error:
                if not route.advance(error):
                    raise

    def pick(
        self,
        service: str,
        *,
        tag: str | Sequence[str] = "",
        dc: str = "",
        peer: str = "",
        prefer: tuple[str, int] | None = None,
        avoid: tuple[str, int] | None = None,
        timeout: Duration | None = None,
    ) -> Address:
        """Return the address of a passing instance, from the table that outlives outages. Raises NoInstance.

        `prefer` is returned for as long as it is passing. `avoid` has just failed, and comes last for 10 s.
        With `peer` it is an instance that was imported from that cluster peer.
        """
        limit = self._timeout_s if timeout is None else timeout
        return finish(self._directory.pick(service, tag, dc, prefer, avoid, limit, peer))

    def httpx_transport(self, **options: Any) -> httpx.BaseTransport:
        """For `httpx.Client(transport=...)`: service names as hosts. Takes the options of `httpx.HTTPTransport`."""
        from pyconsul_agent.api.for_httpx import ServiceTransport

        return ServiceTransport(self._directory, **options)

    def requests_adapter(self, **options: Any) -> HTTPAdapter:
        """For `session.mount("http://", ...)`: service names as hosts. Takes the options of `HTTPAdapter`."""
        from pyconsul_agent.api.for_requests import ServiceAdapter

        return ServiceAdapter(self._directory, **options)

    def settings_source(
        self, settings: type[BaseSettings], prefix: str, **options: Unpack[ReadOptions]
    ) -> PydanticBaseSettingsSource:
        """For `settings_customise_sources`: the keys under `prefix`, read now. Raises ConsulError.

        Logs a warning if the token may not read some of them.
        """
        from pyconsul_agent.api.for_settings import KVSettingsSource, SettingsKeys

        keys = SettingsKeys(settings, prefix)
        call = read_tree(keys.folder, options)
        reply = finish(self._caller.send_call(call, call.target(), call.timeout_s))
        entries = call.result(reply)
        try:
            finish(keys.check_access(self._caller, entries, reply.is_filtered, options))
        except PermissionDenied as error:
            LOG.warning("%s may have defaults instead of its values in Consul: %s", settings.__name__, error)
        return KVSettingsSource(settings, keys.folder, entries)

    def tls(self, service: str) -> AbstractContextManager[ServiceTLS]:
        """Mutual TLS as this service, renewed from a thread: `with consul.tls("web") as tls`."""
        return _renewed(self._connection, service)


class ServiceTLS:
    """See `pyconsul_agent.ServiceTLS`."""

    def __init__(self, twin: connect.ServiceTLS, thread: LoopThread) -> None:
        self._twin = twin
        self._thread = thread
        self.identity = twin.identity
        self.server_context = twin.server_context
        self.client_context = twin.client_context
        self.peer = twin.peer

    def inbound(self, host: str, port: int, *, alpn: Sequence[str] = ()) -> str:
        """See `pyconsul_agent.ServiceTLS.inbound`."""
        return self._thread.run(self._twin.inbound(host, port, alpn=alpn))

    def outbound(self, service: str, *, datacenter: str = "", alpn: Sequence[str] = ()) -> str:
        """See `pyconsul_agent.ServiceTLS.outbound`."""
        return self._thread.run(self._twin.outbound(service, datacenter=datacenter, alpn=alpn))


@contextmanager
def tls(service: str, *, url: str = "", token: str = "") -> Iterator[ServiceTLS]:
    """`Consul(url, token=token).tls(service)`: `with sync.tls("web") as tls`."""
    with _renewed(with_fallbacks(os.environ, url, token), service) as renewed:
        yield renewed


@contextmanager
def _renewed(connection: Connection, service: str) -> Iterator[ServiceTLS]:
    with dependencies("mutual TLS"):
        from pyconsul_agent.api import consul
        from pyconsul_agent.env.loop_thread import LoopThread

    stack = AsyncExitStack()
    with closing(LoopThread(f"TLS of {service}")) as thread:
        try:
            client = thread.run(stack.enter_async_context(consul.Consul.of(connection)))
            yield ServiceTLS(thread.run(stack.enter_async_context(client.tls(service))), thread)
        finally:
            thread.run(stack.aclose())
