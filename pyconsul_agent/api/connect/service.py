"""`ServiceTLS`, the mutual TLS helper that `Consul.tls` returns (docs/guides/python-client.md)."""

from __future__ import annotations

import asyncio
import itertools
import ssl
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, Self

from pyconsul_agent.api.extras import require_dependencies

with require_dependencies("mutual TLS"):
    import aiohttp

from pyconsul_agent.api.balancing.directory import Directory
from pyconsul_agent.api.balancing.resolver import ServiceConnector, ServiceResolver
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.connect.contexts import ServiceContext
from pyconsul_agent.api.connect.credentials import Credentials, peer_identity
from pyconsul_agent.api.connect.listeners import Listeners
from pyconsul_agent.api.connect.routes import Inbound, LocalService, Outbound, Upstream
from pyconsul_agent.env.temporary import locked_temporary_directory
from pyconsul_agent.wire.spiffe import Identity


class ServiceTLS:
    """Mutual TLS for a service. Use as `async with consul.tls("web") as tls`.

    After the block exits, its SSL contexts reject every handshake.
    """

    def __init__(self, caller: Caller, service: str, directory: Directory | None = None) -> None:
        self._caller = caller
        self._directory = directory
        self._credentials = Credentials(caller, service)
        self._listeners = Listeners()
        self._folder = ""
        self._folder_cleanup = ExitStack()
        self._path_counter = itertools.count()

    async def __aenter__(self) -> Self:
        await self._credentials.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._folder = ""
        folder_cleanup = self._folder_cleanup.pop_all()
        try:
            await self._listeners.close()
        finally:
            folder_cleanup.close()
            await self._credentials.stop()

    @property
    def identity(self) -> Identity:
        """This service's `name`, `datacenter` and `uri`."""
        self._credentials.require_started()
        return self._credentials.leaf.value.identity

    def server_context(self) -> ssl.SSLContext:
        """Return a server SSL context that accepts only the services that intentions allow."""
        return ServiceContext(self._credentials, server_side=True)

    def client_context(self, service: str = "", *, datacenter: str = "") -> ssl.SSLContext:
        """Return a client SSL context that verifies that the server is `service`.

        If `service` is omitted, it is taken from each connection's host name, such as `db.service.consul`.
        """
        if datacenter and not service:
            raise ValueError("the datacenter argument requires a service argument")
        own_identity = self.identity
        expected_identity = None
        if service:
            expected_identity = Identity(own_identity.trust_domain, datacenter or own_identity.datacenter, service)
        return ServiceContext(self._credentials, server_side=False, expected=expected_identity)

    def connector(self) -> aiohttp.TCPConnector:
        """Return a mutual TLS connector for `aiohttp.ClientSession(connector=...)`.

        Requests to a URL such as `https://db.service.consul/` are sent to a passing instance of that service.
        """
        resolver = ServiceResolver(self._caller, connect=True, directory=self._directory)
        # Intentions are checked during the handshake, so connections are not reused.
        return _MutualTLSConnector(resolver, ssl=self.client_context(), force_close=True)

    @staticmethod
    def peer(connection: asyncio.BaseTransport | ssl.SSLSocket | None) -> Identity:
        """Return the identity of the peer on a mutual TLS connection. Raises ssl.SSLError."""
        if isinstance(connection, ssl.SSLSocket):
            return peer_identity(connection.getpeercert())
        return peer_identity(connection and connection.get_extra_info("peercert"))

    async def inbound(self, host: str, port: int, *, alpn: Sequence[str] = ()) -> str:
        """Accept mutual TLS connections on `host:port` and relay authorized ones to a Unix socket.

        Use this for servers that do not accept an SSL context, such as gRPC. Returns the `unix:<path>` address that
        your server should listen on.
        """
        context = ServiceContext(self._credentials, server_side=True)
        context.set_alpn_protocols(alpn)
        path = self._private_path()
        await self._listeners.add((host, port), Inbound(context, LocalService(path)))
        return f"unix:{path}"

    async def outbound(self, service: str, *, datacenter: str = "", alpn: Sequence[str] = ()) -> str:
        """Return a `unix:<path>` address that relays connections to passing instances of `service` over mutual TLS.

        Use this for clients that do not accept an SSL context, such as gRPC.
        """
        context = ServiceContext(self._credentials, server_side=False)
        context.set_alpn_protocols(alpn)
        path = self._private_path()
        await self._listeners.add(path, Outbound(context, Upstream(service, datacenter), self._caller, self.identity))
        return f"unix:{path}"

    def _private_path(self) -> str:
        if not self._folder:
            self._folder = self._folder_cleanup.enter_context(locked_temporary_directory("pyconsul-"))
        return f"{self._folder}/{next(self._path_counter)}"


class _MutualTLSConnector(ServiceConnector):
    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any) -> Any:
        if not req.is_ssl():
            raise aiohttp.InvalidURL(req.url, "mutual TLS requires an https:// URL")
        if req.ssl is not True:
            raise ValueError("do not pass `ssl=` with a request: it would replace mutual TLS")
        return await super().connect(req, *arguments, **options)
