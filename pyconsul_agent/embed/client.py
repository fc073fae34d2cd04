"""`Agent.client`: a `Consul` whose requests reach an agent of this process without a socket."""

from __future__ import annotations

from typing import Self

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.client import Client
from pyconsul_agent.api.consul import Consul
from pyconsul_agent.api.directory import Directory
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.transport import Reply, Transport
from pyconsul_agent.embed.properties import AgentProperties


class EmbeddedConsul(Consul):
    """It has no connection and no task, so it belongs to no event loop and need not be closed."""

    _directory: Directory  # type: ignore[assignment]  # it runs no watch, which could outlive the agent

    def __init__(self, agent: AgentProperties, transport: Transport, caller: Caller) -> None:
        Client.__init__(self, caller)
        self._agent, self._direct = agent, transport
        self._directory = Directory(caller)
        self._timeout_s = None

    def __repr__(self) -> str:
        return f"<Consul of {self._agent!r}>"

    @property
    def url(self) -> str:
        """See Consul."""
        return self._agent.url

    async def __aenter__(self) -> Self:
        return self

    async def aclose(self) -> None:
        """It stays usable for as long as its agent runs."""

    async def send(
        self, method: str, target: str, body: bytes = b"", *, timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        """See Consul."""
        return await self._direct.send(method, target, body, timeout=timeout, token=token)
