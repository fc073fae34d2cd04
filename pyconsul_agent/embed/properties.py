"""The addresses, token, log and status of an embedded agent, as properties that need no waiting."""

from __future__ import annotations

from pyconsul_agent.api.connection import Connection, from_environment
from pyconsul_agent.api.discovery import Address as Address
from pyconsul_agent.embed.member import Member
from pyconsul_agent.embed.trace import RecordedRequest
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.hostport import reachable

UNIX = "unix://"


class AgentProperties:
    """What can be said of an agent without waiting."""

    _member: Member

    @property
    def name(self) -> str:
        """Its name in the cluster."""
        return self._member.name

    @property
    def http(self) -> Address:
        """Where its HTTP API listens."""
        options = self._member.options
        if self._is_https:
            return Address(reachable(options.resolved.https[0]), options.ports.https)
        if options.ports.http <= 0:
            raise ConsulError(f"{self.name} has no HTTP API: ports.http is {options.ports.http}")
        return Address(reachable(options.resolved.http[0]), options.ports.http)

    @property
    def url(self) -> str:
        """Its HTTP API, `http://127.0.0.1:8500`."""
        if self.http.host.startswith(UNIX):
            return self.http.host
        return f"{'https' if self._is_https else 'http'}://{self.http}"

    @property
    def _is_https(self) -> bool:
        ports = self._member.options.ports
        return ports.http <= 0 < ports.https

    @property
    def dns(self) -> Address:
        """Where its DNS listens, by UDP and TCP."""
        options = self._member.options
        if options.ports.dns <= 0:
            raise ConsulError(f"{self.name} has no DNS: ports.dns is {options.ports.dns}")
        return Address(reachable(options.resolved.dns[0]), options.ports.dns)

    @property
    def token(self) -> str:
        """The token of its own requests: `acl.tokens.initial_management` of its configuration, else `default`."""
        tokens = self._member.running().options.acl.tokens
        return tokens.initial_management or tokens.default

    def _connection(self) -> Connection:
        """For a client that needs a socket."""
        return from_environment({}, self.url, self.token)

    @property
    def env(self) -> dict[str, str]:
        """Environment variables by which other programs find it."""
        found = {"CONSUL_HTTP_ADDR": str(self.http)}
        if self._is_https:
            found["CONSUL_HTTP_SSL"] = "true"
        if self.token:
            found["CONSUL_HTTP_TOKEN"] = self.token
        return found

    @property
    def log(self) -> list[str]:
        """The last lines of its log, even after it has stopped."""
        return [line.rstrip() for line in self._member.log.copy()]  # another thread appends

    @property
    def is_running(self) -> bool:
        """Whether it has been started and has not stopped since."""
        return self._member.instance is not None

    @property
    def requests(self) -> list[RecordedRequest]:
        """The last HTTP requests that came over a connection: those of the tested program, not of this object."""
        return list(self._member.trace.requests)

    @property
    def seed(self) -> int:
        """The seed of its random choices: election timeouts, gossip peers, lost packets, the order of DNS records."""
        return self._member.faults.seed

    @property
    def faults(self) -> list[str]:
        """The faults injected into the agent or its cluster, in order."""
        return list(self._member.faults.history)
