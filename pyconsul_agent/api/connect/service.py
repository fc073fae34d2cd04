"""`ServiceTLS`: what `Consul.tls` gives an application (docs/guides/python-client.md)."""

from __future__ import annotations

import asyncio
import itertools
import ssl
import tempfile
from collections.abc import Sequence
from typing import Any, Self

import aiohttp

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.connect.contexts import ServiceContext
from pyconsul_agent.api.connect.credentials import Credentials, identity_of
from pyconsul_agent.api.connect.listeners import Listeners
from pyconsul_agent.api.connect.routes import Inbound, LocalService, Outbound, Upstream
from pyconsul_agent.api.directory import Directory
from pyconsul_agent.api.resolver import ServiceConnector, ServiceResolver
from pyconsul_agent.wire.spiffe import Identity


class ServiceTLS:
    """`async with consul.tls("web") as tls`. After the block its contexts refuse every handshake."""

    def __init__(self, caller: Caller, service: str, directory: Directory | None = None) -> None:
        self._caller, self._directory = caller, directory
        self._credentials = Credentials(caller, service)
        self._listeners = Listeners()
        self._folder: tempfile.TemporaryDirectory[str] | None = None
        self._numbers = itertools.count()

    async def __aenter__(self) -> Self:
        await self._credentials.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        folder, self._folder = self._folder, None
        try:
            await self._listeners.close()
        finally:
            if folder is not None:
                folder.cleanup()
            await self._credentials.stop()

    @property
    def identity(self) -> Identity:
        """This service's `name`, `datacenter` and `uri`."""
        self._credentials.require_started()
        return self._credentials.leaf.value.identity

    def server_context(self) -> ssl.SSLContext:
        """Lets in the services that intentions allow."""
        return ServiceContext(self._credentials, server_side=True)

    def client_context(self, service: str = "", *, datacenter: str = "") -> ssl.SSLContext:
        """Accepts only this service; without one, the service that the host names: `db.service.consul`."""
        if datacenter and not service:
            raise ValueError("a datacenter needs a service")
        own = self.identity
        expected = Identity(own.trust_domain, datacenter or own.datacenter, service) if service else None
        return ServiceContext(self._credentials, server_side=False, expected=expected)

    def connector(self) -> aiohttp.TCPConnector:
        """For `aiohttp.ClientSession(connector=...)`: `https://db.service.consul/` goes to a passing instance."""
        resolver = ServiceResolver(self._caller, connect=True, directory=self._directory)
        # Intentions are checked in the handshake, so no connection is kept.
        return _MutualConnector(resolver, ssl=self.client_context(), force_close=True)

    @staticmethod
    def peer(connection: asyncio.BaseTransport | ssl.SSLSocket | None) -> Identity:
        """Return the identity at the other end of a connection with one of these contexts. Raises ssl.SSLError."""
        if isinstance(connection, ssl.SSLSocket):
            return identity_of(connection.getpeercert())
        return identity_of(connection and connection.get_extra_info("peercert"))

    async def inbound(self, host: str, port: int, *, alpn: Sequence[str] = ()) -> str:
        """For servers that take no context, as gRPC: `unix:<path>`, to which allowed callers are relayed."""
        context = ServiceContext(self._credentials, server_side=True)
        context.set_alpn_protocols(alpn)
        path = self._private_path()
        await self._listeners.add((host, port), Inbound(context, LocalService(path)))
        return f"unix:{path}"

    async def outbound(self, service: str, *, datacenter: str = "", alpn: Sequence[str] = ()) -> str:
        """For such clients: `unix:<path>`, whose connections are relayed to passing instances of a service."""
        context = ServiceContext(self._credentials, server_side=False)
        context.set_alpn_protocols(alpn)
        path = self._private_path()
        await self._listeners.add(path, Outbound(context, Upstream(service, datacenter), self._caller, self.identity))
        return f"unix:{path}"

    def _private_path(self) -> str:
        self._folder = self._folder or tempfile.TemporaryDirectory(prefix="pyconsul-")  # its mode is 0700
        return f"{self._folder.name}/{next(self._numbers)}"


class _MutualConnector(ServiceConnector):
    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any) -> Any:
        if not req.is_ssl():
            raise aiohttp.InvalidURL(req.url, "mutual TLS needs https://")
        if req.ssl is not True:
            raise ValueError("`ssl=` of a request would replace mutual TLS")
        return await super().connect(req, *arguments, **options)
