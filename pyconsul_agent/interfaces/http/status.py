"""`/v1/status/`: the leader, the raft peers, and (ours) why there is no leader."""

from __future__ import annotations

from dataclasses import replace
from time import gmtime, strftime
from typing import Protocol

from pyconsul_agent.acl.access import ANYONE
from pyconsul_agent.agent.delegate import Caller
from pyconsul_agent.interfaces.http.agent_rights import on_node
from pyconsul_agent.interfaces.http.params import Defaults, datacenter_read
from pyconsul_agent.interfaces.http.server.message import Request, Response, json_response
from pyconsul_agent.interfaces.http.server.routes import Route
from pyconsul_agent.structs.diagnosis import CRITICAL, WARNING, Diagnosis, Finding
from pyconsul_agent.structs.methods import STATUS_LEADER, STATUS_PEERS
from pyconsul_agent.version import VERSION


class DiagnosingCaller(Caller, Protocol):
    """An agent's cluster side."""

    def diagnosis(self) -> Diagnosis: ...


class Status:
    """The handlers. Neither needs a token."""

    def __init__(self, caller: DiagnosingCaller, defaults: Defaults) -> None:
        self._caller = caller
        self._defaults = defaults

    def routes(self) -> list[Route]:
        return [
            Route("/v1/status/leader", (("GET", self.leader),), ANYONE, state="leader"),
            Route("/v1/status/peers", (("GET", self.peers),), ANYONE),
            Route("/v1/status/diagnosis", (("GET", self.diagnosis),), on_node("agent:read", self._defaults.node_name)),
        ]

    async def leader(self, request: Request) -> Response:
        """The raft leader's `ip:port`, empty if there is none."""
        reply = await self._caller.call(STATUS_LEADER, datacenter_read(request, self._defaults))
        return json_response(reply, request, pretty=self._defaults.pretty)

    async def peers(self, request: Request) -> Response:
        """The addresses of the raft configuration."""
        reply = await self._caller.call(STATUS_PEERS, datacenter_read(request, self._defaults))
        return json_response(reply or [], request, pretty=self._defaults.pretty)

    async def diagnosis(self, request: Request) -> Response:
        """Why there is no leader, as far as this agent can see. Our own route."""
        known = self._caller.diagnosis()
        since = strftime("%Y-%m-%dT%H:%M:%SZ", gmtime())
        found = [
            Finding(kind="divergence", severity=WARNING, summary=line, since=since, action="See the manual.")
            for line in known.divergence
        ]
        if known.reason:
            found.insert(
                0,
                Finding(
                    kind="no-leader",
                    severity=CRITICAL,
                    summary=f"There is no leader: {known.reason}.",
                    since=since,
                    action="Start the servers that are missing.",
                ),
            )
        return json_response(
            replace(known, release=VERSION, findings=tuple(found)), request, pretty=self._defaults.pretty
        )
