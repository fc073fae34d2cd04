"""`Consul`: the client for applications, over aiohttp, for any Consul (docs/python-client.md)."""

from __future__ import annotations

import os
import ssl
from collections.abc import AsyncGenerator, Mapping, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Self

import aiohttp
from yarl import URL

from pyconsul_agent.api.connection import Connection, from_environment
from pyconsul_agent.api.instances import Instance, instances
from pyconsul_agent.api.kv import KV
from pyconsul_agent.api.locks import Lock
from pyconsul_agent.api.registration import Registration
from pyconsul_agent.api.resolver import ServiceResolver
from pyconsul_agent.api.transport import Caller, NoAnswer, Reply, check_request, escaped, tag_list
from pyconsul_agent.api.watching import changes
from pyconsul_agent.errors import ConsulError

if TYPE_CHECKING:
    from pyconsul_agent.api.connect.service import ServiceTLS

LEADER_KEY = "service/{}/leader"
CONNECT_S = 5.0
SILENCE_S = 75.0
"""Above the longest wait of a watch, with the sixteenth that Consul adds."""
LIMITS = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S, sock_read=SILENCE_S)


class Consul:
    """`async with Consul() as consul`. Without a URL it is found by $CONSUL_HTTP_ADDR, as Consul's own programs do."""

    def __init__(self, url: str = "", *, token: str = "", tls: ssl.SSLContext | None = None) -> None:
        """Raises ConfigError."""
        self._use(from_environment(os.environ, url, token, tls))

    @classmethod
    def of(cls, connection: Connection) -> Self:
        """A client that reads no environment variable."""
        self = cls.__new__(cls)
        self._use(connection)
        return self

    def _use(self, connection: Connection) -> None:
        self._connection = connection
        self._session: aiohttp.ClientSession | None = None
        self._caller = Caller(self)
        self.kv = KV(self._caller)

    @property
    def url(self) -> str:
        """Of its HTTP API."""
        return self._connection.url

    async def __aenter__(self) -> Self:
        if self._session is not None:
            raise ConsulError("this Consul is open already")
        headers = {"X-Consul-Token": self._connection.token} if self._connection.token else {}
        if self._connection.authorization:
            headers["Authorization"] = self._connection.authorization
        path, tls = self._connection.unix_path, self._connection.tls
        connector = aiohttp.UnixConnector(path, limit=0) if path else aiohttp.TCPConnector(limit=0, ssl=tls or True)
        self._session = aiohttp.ClientSession(connector=connector, headers=headers, timeout=LIMITS)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def send(self, method: str, target: str, body: bytes = b"") -> Reply:
        """Any request: `target` is path and query. Raises NoAnswer."""
        if self._session is None:
            raise ConsulError("Consul is used outside of `async with`")
        check_request(target, body)
        try:
            url = URL(("http://localhost" if self._connection.unix_path else self.url) + target, encoded=True)
            async with self._session.request(
                method, url, data=body, allow_redirects=False, server_hostname=self._connection.server_name
            ) as answer:
                index = answer.headers.get("X-Consul-Index", "")
                return Reply(answer.status, int(index) if index.isdecimal() else 0, await answer.read())
        except (aiohttp.ClientError, TimeoutError) as error:
            raise NoAnswer(f"{self.url} does not answer: {str(error) or type(error).__name__}") from error

    # --- services --------------------------------------------------------------------------------------------------

    async def instances(self, service: str, *, tag: str = "") -> list[Instance]:
        """Where a service can be reached now: its passing instances."""
        return instances(await self._caller.get(*_passing(service, tag)))

    def watch_instances(self, service: str, *, tag: str = "") -> AsyncGenerator[list[Instance], None]:
        """The same, then again at each change. Waits out restarts of Consul."""
        return changes(self._caller, *_passing(service, tag), instances)

    def registered(
        self,
        name: str,
        *,
        port: int = 0,
        address: str = "",
        id: str = "",
        tags: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        ttl: float = 15.0,
        connect: bool = False,
    ) -> Registration:
        """An entry of this program in the catalog, passing while it runs: `async with consul.registered(...)`.

        `ttl` is how many seconds after its last sign of life the program counts as failed. Without an `id` it is made
        of name, address and port, so that instances with one agent do not replace one another. `connect` says that
        the port speaks mutual TLS (`tls`), so that proxies and other such programs find it.
        """
        definition = {
            "ID": id or "-".join(str(part) for part in (name, address, port) if part), "Name": name, "Port": port,
            "Address": address, "Tags": tag_list(tags), "Meta": dict(meta or {}),
            **({"Connect": {"Native": True}} if connect else {}),
        }  # fmt: skip
        return Registration(self._caller, definition, ttl)

    def resolver(self, *, dns: tuple[str, int] | None = None) -> ServiceResolver:
        """For `aiohttp.TCPConnector(resolver=...)`: `http://web.service.consul/` goes to a passing instance.

        With `dns`, host and port of Consul's DNS interface, that is asked, which knows prepared queries too.
        """
        return ServiceResolver(self._caller, dns)

    def connector(self, *, dns: tuple[str, int] | None = None) -> aiohttp.TCPConnector:
        """For `aiohttp.ClientSession(connector=...)`: `resolver` for every request.

        A connection that was kept would go on to an instance that has become critical.
        """
        return aiohttp.TCPConnector(resolver=self.resolver(dns=dns), use_dns_cache=False, force_close=True)

    def tls(self, service: str) -> ServiceTLS:
        """Mutual TLS as this service, with certificates that renew themselves: `async with consul.tls("web")`."""
        from pyconsul_agent.api.connect.service import ServiceTLS

        return ServiceTLS(self._caller, service)

    # --- locks -----------------------------------------------------------------------------------------------------

    def lock(self, key: str, *, value: str | bytes = b"", ttl: float = 15.0) -> Lock:
        """Hold a lock on `key`: `async with consul.lock(...)`. `value` tells others who has it.

        `ttl` is how many seconds after its last sign of life the program loses the lock.
        """
        return Lock(self._caller, key, value, ttl)

    def leading(self, service: str, candidate: str, *, ttl: float = 15.0) -> Lock:
        """Wait to be elected, and lead while the block runs: a lock on `service/<service>/leader`."""
        return self.lock(LEADER_KEY.format(service), value=candidate, ttl=ttl)

    async def leader(self, service: str) -> str | None:
        """The candidate who leads now, None while nobody does."""
        entry = await self.kv.entry(LEADER_KEY.format(service))
        return entry.text if entry is not None and entry.session else None


def _passing(service: str, tag: str) -> tuple[str, dict[str, str | int]]:
    return f"/v1/health/service/{escaped(service)}", {"passing": "1", **({"tag": tag} if tag else {})}
