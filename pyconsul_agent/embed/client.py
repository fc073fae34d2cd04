"""`Agent.client`, a `Consul` that calls an embedded agent directly instead of over a socket."""

from __future__ import annotations

from typing import Self

from pyconsul_agent.api.balancing.directory import Directory
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.client import Client
from pyconsul_agent.api.consul import Consul
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.transport import Reply, Transport
from pyconsul_agent.embed.properties import AgentProperties


class EmbeddedConsul(Consul):
    """An asyncio client for an embedded agent.

    It has no connections or tasks, so it works in any event loop and does not need to be closed.
    """

    _directory: Directory  # type: ignore[assignment]  # it runs no watch, which could outlive the agent

    def __init__(self, agent: AgentProperties, transport: Transport, caller: Caller) -> None:
        Client.__init__(self, caller)
        self._agent = agent
        self._direct_transport = transport
        self._directory = Directory(caller)
        self._timeout_s = None

    def __repr__(self) -> str:
        return f"<Consul of {self._agent!r}>"

    @property
    def url(self) -> str:
        """The URL of the agent's HTTP API."""
        return self._agent.url

    async def __aenter__(self) -> Self:
        return self

    async def aclose(self) -> None:
        """Do nothing. The client remains usable for as long as its agent is running."""

    async def send(
        self, method: str, target: str, body: bytes = b"", *, timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        """Send a raw request directly to the embedded agent."""
        return await self._direct_transport.send(method, target, body, timeout=timeout, token=token)
