"""`RunningAgent`, which lets tests use an already running Consul or pyconsul agent instead of an embedded one."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Mapping
from urllib.parse import quote, urlsplit

from pyconsul_agent.api.calls import quote_name
from pyconsul_agent.api.connection import Connection, from_environment, validate_token
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.endpoints.kv_calls import EXPIRY_PATH, TXN
from pyconsul_agent.api.transport import NOT_FOUND, Reply, request_timeout
from pyconsul_agent.api.transports.blocking import HTTPTransport
from pyconsul_agent.embed.agent import Agent
from pyconsul_agent.embed.properties import Address
from pyconsul_agent.embed.trace import RecordedRequest
from pyconsul_agent.env.embedded.loop_thread import LoopThread
from pyconsul_agent.errors import ConfigError, ConsulError

REQUEST_TIMEOUT_S = 15.0
KV_PATH = "/v1/kv/"
REGISTER_PATH = "/v1/agent/service/register"
DNS_PORT = 8600


class NotOurs(ConsulError):
    """The operation is only supported by embedded agents."""


class RunningAgent(Agent):
    """An `Agent` backed by an external agent. Keys and services created through it are removed by `stop`."""

    def __init__(self, url: str, environ: Mapping[str, str]) -> None:
        """Configure the connection, taking the token and certificates from `environ`. Raises ConfigError."""
        super().__init__()
        connection = from_environment(environ, url)
        parts = urlsplit(connection.url)
        if connection.unix_path or not parts.hostname:
            raise ConfigError(f"the Consul URL must include a host: {url}")
        self._scheme = parts.scheme
        self._http = Address(parts.hostname, parts.port or (443 if parts.scheme == "https" else 80))
        self._token = connection.token
        self._connection_settings = connection
        self._transport = HTTPTransport(connection, idle_max=0)
        self._name = self._http.host
        self._dns_port = DNS_PORT
        self._cleanup_requests: list[tuple[str, str]] = []
        """The requests that delete the keys and services created so far."""

    async def start(self) -> None:
        """Check that the external agent responds. Raises ConsulError."""
        self._thread = LoopThread(f"requests to {self.url}")
        try:
            agent_info = (await self._caller.get("/v1/agent/self")).json()
        except BaseException:
            self._close()
            raise
        self._name = agent_info["Config"]["NodeName"]
        self._dns_port = agent_info.get("DebugConfig", {}).get("DNSPort", DNS_PORT)

    async def stop(self) -> None:
        """Remove the keys and services created through this object.

        This is idempotent, and does nothing in a forked child.
        """
        if self._thread is not None and self._thread.is_inherited:
            return
        try:
            while self._cleanup_requests:
                await self.send(*self._cleanup_requests.pop())
        finally:
            self._close()

    async def send(
        self, method: str, target: str, body: bytes = b"", *, timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        path = target.partition("?")[0]
        if method == "PUT" and path.startswith(KV_PATH):
            await self._note_if_new(path)
        elif method == "PUT" and path.startswith(EXPIRY_PATH):
            await self._note_if_new(KV_PATH + path.removeprefix(EXPIRY_PATH))
        elif method == "PUT" and path == TXN:
            for operation in (step.get("KV") or {} for step in json.loads(body)):
                if operation.get("Verb") in ("set", "cas", "lock", "unlock") and operation.get("Key"):
                    await self._note_if_new(KV_PATH + quote(operation["Key"], safe=""))
        elif method == "PUT" and path == REGISTER_PATH:
            document = json.loads(body)
            service_id = document.get("ID") or document.get("Name")
            if service_id and service_id not in (await self._caller.get("/v1/agent/services")).json():
                self._cleanup_requests.append(("PUT", f"/v1/agent/service/deregister/{quote_name(service_id)}"))
        return await self._send_request(method, target, body, timeout, validate_token(token))

    async def _note_if_new(self, path: str) -> None:
        if (await self._send_request("GET", path)).status == NOT_FOUND:
            self._cleanup_requests.append(("DELETE", path))

    async def _send_request(
        self, method: str, target: str, body: bytes = b"", timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        limit = request_timeout(target, timeout, REQUEST_TIMEOUT_S)
        return await self._run_on_loop(
            asyncio.to_thread(self._transport.send, method, target, body, timeout=limit, token=token)
        )

    def _connection(self) -> Connection:
        return self._connection_settings

    def _service_address(self) -> str:
        return ""

    async def kill(self) -> None:
        """Raise NotOurs, because an external agent cannot be killed."""
        raise self._external_agent_error("killed")

    async def leave(self) -> None:
        """Raise NotOurs, because tests must not make an external agent leave."""
        raise self._external_agent_error("told to leave")

    async def restart(self) -> None:
        """Raise NotOurs, because an external agent cannot be restarted."""
        raise self._external_agent_error("restarted")

    async def advance(self, time: Duration) -> None:
        """Raise NotOurs, because an external agent's clock cannot be advanced."""
        raise self._external_agent_error("fast-forwarded")

    async def _inject(self, fault: str, change: Callable[[], None]) -> None:
        raise self._external_agent_error("used for fault injection")

    @property
    def requests(self) -> list[RecordedRequest]:
        """Raise NotOurs, because requests to an external agent are not recorded."""
        raise self._external_agent_error("asked for its recorded requests")

    def _external_agent_error(self, action: str) -> NotOurs:
        return NotOurs(f"{self.url} cannot be {action}: it does not run in this process")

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
        """An empty list, because an external agent's log is not available."""
        return []

    @property
    def is_running(self) -> bool:
        """Always True, because the external agent is assumed to be running."""
        return True

    @property
    def is_leader(self) -> bool:
        raise self._external_agent_error("asked whether it is the leader")
