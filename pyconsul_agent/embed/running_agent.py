"""`RunningAgent`: lets tests use a Consul that runs already, ours or another, in place of an embedded agent."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping
from urllib.parse import quote, urlsplit

from pyconsul_agent.api.calls import escaped
from pyconsul_agent.api.connection import Connection, checked_token, from_environment
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.kv_calls import EXPIRY_PATH, TXN
from pyconsul_agent.api.transport import NOT_FOUND, Reply, limit_of
from pyconsul_agent.api.transports.blocking import HTTPTransport
from pyconsul_agent.embed.agent import Agent
from pyconsul_agent.embed.properties import Address
from pyconsul_agent.embed.trace import RecordedRequest
from pyconsul_agent.env.loop_thread import LoopThread
from pyconsul_agent.errors import ConfigError, ConsulError

TIMEOUT_S = 15.0
KV = "/v1/kv/"
REGISTER = "/v1/agent/service/register"
DNS_PORT = 8600


class NotOurs(ConsulError):
    """Only an agent of this process can do that."""


class RunningAgent(Agent):
    """`Agent` for a Consul that runs already. Between `start` and `stop` it notes what is made, and removes it then."""

    def __init__(self, url: str, environ: Mapping[str, str]) -> None:
        """Token and certificates are those that `environ` names. Raises ConfigError."""
        super().__init__()
        connection = from_environment(environ, url)
        parts = urlsplit(connection.url)
        if connection.unix_path or not parts.hostname:
            raise ConfigError(f"no URL with a host: {url}")
        self._scheme = parts.scheme
        self._http = Address(parts.hostname, parts.port or (443 if parts.scheme == "https" else 80))
        self._token = connection.token
        self._reached_by = connection
        self._transport = HTTPTransport(connection, idle_max=0)
        self._name = self._http.host
        self._dns_port = DNS_PORT
        self._made: list[tuple[str, str]] = []
        """Requests that take it away again."""

    async def start(self) -> None:
        """Find out whether it answers. Raises ConsulError."""
        self._thread = LoopThread(f"requests to {self.url}")
        try:
            own = (await self._caller.get("/v1/agent/self")).json()
        except BaseException:
            self._close()
            raise
        self._name = own["Config"]["NodeName"]
        self._dns_port = own.get("DebugConfig", {}).get("DNSPort", DNS_PORT)

    async def stop(self) -> None:
        """Remove what was made through this object. Idempotent. A forked child leaves that to its parent."""
        if self._thread is not None and self._thread.is_inherited:
            return
        try:
            while self._made:
                await self.send(*self._made.pop())
        finally:
            self._close()

    async def send(
        self, method: str, target: str, body: bytes = b"", *, timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        path = target.partition("?")[0]
        if method == "PUT" and path.startswith(KV):
            await self._note_if_new(path)
        elif method == "PUT" and path.startswith(EXPIRY_PATH):
            await self._note_if_new(KV + path.removeprefix(EXPIRY_PATH))
        elif method == "PUT" and path == TXN:
            for operation in (step.get("KV") or {} for step in json.loads(body)):
                if operation.get("Verb") in ("set", "cas", "lock", "unlock") and operation.get("Key"):
                    await self._note_if_new(KV + quote(operation["Key"], safe=""))
        elif method == "PUT" and path == REGISTER:
            document = json.loads(body)
            made = document.get("ID") or document.get("Name")
            if made and made not in (await self._caller.get("/v1/agent/services")).json():
                self._made.append(("PUT", f"/v1/agent/service/deregister/{escaped(made)}"))
        return await self._ask(method, target, body, timeout, checked_token(token))

    async def _note_if_new(self, path: str) -> None:
        if (await self._ask("GET", path)).status == NOT_FOUND:
            self._made.append(("DELETE", path))

    async def _ask(
        self, method: str, target: str, body: bytes = b"", timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        limit = limit_of(target, timeout, TIMEOUT_S)
        return await self._there(
            asyncio.to_thread(self._transport.send, method, target, body, timeout=limit, token=token)
        )

    def _connection(self) -> Connection:
        return self._reached_by

    def _service_address(self) -> str:
        return ""

    async def kill(self) -> None:
        """Not possible."""
        raise self._not_ours("killed")

    async def leave(self) -> None:
        """Not possible."""
        raise self._not_ours("told to leave")

    async def restart(self) -> None:
        """Not possible."""
        raise self._not_ours("restarted")

    async def advance(self, time: Duration) -> None:
        """Not possible."""
        raise self._not_ours("given another time")

    async def _inject(self, fault: str, change: Callable[[], None]) -> None:
        raise self._not_ours("given faults")

    @property
    def requests(self) -> list[RecordedRequest]:
        """Not possible."""
        raise self._not_ours("asked for its requests")

    def _not_ours(self, what: str) -> NotOurs:
        return NotOurs(f"{self.url} cannot be {what}: it does not run in this process")

    @property
    def name(self) -> str:
        return self._name

    @property
    def http(self) -> Address:
        return self._http

    @property
    def _is_https(self) -> bool:
        return self._scheme == "https"

    @property
    def dns(self) -> Address:
        return Address(self._http.host, self._dns_port)

    @property
    def token(self) -> str:
        return self._token

    @property
    def log(self) -> list[str]:
        """None that we could see."""
        return []

    @property
    def is_running(self) -> bool:
        """As far as we know."""
        return True

    @property
    def is_leader(self) -> bool:
        raise self._not_ours("asked who leads")
