"""Non-blocking properties for an embedded agent's addresses, token, log and status."""

from __future__ import annotations

from pyconsul_agent.api.balancing.discovery import Address as Address
from pyconsul_agent.api.connection import Connection, from_environment
from pyconsul_agent.embed.member import Member
from pyconsul_agent.embed.trace import RecordedRequest
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.hostport import dialable_host

UNIX_SCHEME = "unix://"


class AgentProperties:
    """The properties of an embedded agent that can be read without blocking."""

    _member: Member

    @property
    def name(self) -> str:
        """The agent's node name."""
        return self._member.name

    @property
    def http(self) -> Address:
        """The address of the agent's HTTP API."""
        options = self._member.options
        if self._is_https:
            return Address(dialable_host(options.resolved.https[0]), options.ports.https)
        if options.ports.http <= 0:
            raise ConsulError(f"{self.name} has no HTTP API: ports.http is {options.ports.http}")
        return Address(dialable_host(options.resolved.http[0]), options.ports.http)

    @property
    def url(self) -> str:
        """The URL of the agent's HTTP API, such as `http://127.0.0.1:8500`."""
        if self.http.host.startswith(UNIX_SCHEME):
            return self.http.host
        return f"{'https' if self._is_https else 'http'}://{self.http}"

    @property
    def _is_https(self) -> bool:
        ports = self._member.options.ports
        return ports.http <= 0 < ports.https

    @property
    def dns(self) -> Address:
        """The address of the agent's DNS server, for both UDP and TCP."""
        options = self._member.options
        if options.ports.dns <= 0:
            raise ConsulError(f"{self.name} has no DNS: ports.dns is {options.ports.dns}")
        return Address(dialable_host(options.resolved.dns[0]), options.ports.dns)

    @property
    def token(self) -> str:
        """The ACL token used by this object: `acl.tokens.initial_management` if set, or else `acl.tokens.default`."""
        tokens = self._member.running().options.acl.tokens
        return tokens.initial_management or tokens.default

    def _connection(self) -> Connection:
        """Return the settings for connecting to this agent over a socket."""
        return from_environment({}, self.url, self.token)

    @property
    def env(self) -> dict[str, str]:
        """The environment variables that point other programs at this agent."""
        variables = {"CONSUL_HTTP_ADDR": str(self.http)}
        if self._is_https:
            variables["CONSUL_HTTP_SSL"] = "true"
        if self.token:
            variables["CONSUL_HTTP_TOKEN"] = self.token
        return variables

    @property
    def log(self) -> list[str]:
        """The most recent lines of the agent's log. They remain available after the agent has stopped."""
        return [line.rstrip() for line in self._member.log.copy()]  # another thread appends

    @property
    def is_running(self) -> bool:
        """Whether the agent is currently running."""
        return self._member.instance is not None

    @property
    def requests(self) -> list[RecordedRequest]:
        """The most recent HTTP requests received over the network. Calls made through this object are not included."""
        return list(self._member.trace.requests)

    @property
    def seed(self) -> int:
        """The seed for the agent's random choices.

        It determines election timeouts, gossip peers, packet loss and the order of DNS records.
        """
        return self._member.faults.seed

    @property
    def faults(self) -> list[str]:
        """The faults injected into the agent or its cluster, in order."""
        return list(self._member.faults.history)
