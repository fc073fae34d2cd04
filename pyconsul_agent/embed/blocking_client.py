"""`sync.Agent.client`, a `sync.Consul` that calls an embedded agent directly instead of over a socket."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any, Self

from pyconsul_agent.api.balancing.directory import Directory
from pyconsul_agent.api.blocking import Consul, ServiceTLS
from pyconsul_agent.api.caller import BlockingCaller
from pyconsul_agent.api.client import BlockingClient
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.transport import Reply
from pyconsul_agent.embed.properties import AgentProperties


class EmbeddedConsul(Consul):
    """A synchronous client for an embedded agent.

    It has no connections or threads, so it does not need to be closed.
    """

    _directory: Directory  # type: ignore[assignment]  # it runs no watch, which could outlive the agent

    def __init__(self, agent: AgentProperties, caller: BlockingCaller) -> None:
        BlockingClient.__init__(self, caller)
        self._agent = agent
        self._direct_transport = caller.transport
        self._directory = Directory(caller)
        self._timeout_s = None

    def __repr__(self) -> str:
        return f"<sync.Consul of {self._agent!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy or pickle as a regular client that connects to the agent's HTTP port."""
        return Consul.of, (self._agent._connection(),)

    @property
    def url(self) -> str:
        """The URL of the agent's HTTP API."""
        return self._agent.url

    def __enter__(self) -> Self:
        return self

    def close(self) -> None:
        """Do nothing. The client remains usable for as long as its agent is running."""

    def send(
        self, method: str, target: str, body: bytes = b"", *, timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        """Send a raw request directly to the embedded agent."""
        return self._direct_transport.send(method, target, body, timeout=timeout, token=token)

    def tls(self, service: str) -> AbstractContextManager[ServiceTLS]:
        """Set up mutual TLS with the identity of `service`. The renewal thread connects to the agent's HTTP port."""
        return Consul.of(self._agent._connection()).tls(service)
