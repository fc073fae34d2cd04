"""`/v1/status/`: the leader, the Raft peers, and the diagnosis (a pyconsul addition)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from pyconsul_agent.acl.access import ANYONE
from pyconsul_agent.agent.delegate import Caller
from pyconsul_agent.interfaces.http.agent_rights import needs_node_permission
from pyconsul_agent.interfaces.http.params import Defaults, datacenter_read_request
from pyconsul_agent.interfaces.http.server.message import Request, Response, json_response
from pyconsul_agent.interfaces.http.server.routes import Route
from pyconsul_agent.record import replace
from pyconsul_agent.structs.diagnosis import Diagnosis, Finding
from pyconsul_agent.structs.methods import STATUS_LEADER, STATUS_PEERS
from pyconsul_agent.version import VERSION

CurrentFindings = Callable[[Callable[[str], bool]], Awaitable[tuple[Finding, ...]]]
"""A callable that returns the current findings, given a test for which nodes the caller may read."""


class DiagnosingCaller(Caller, Protocol):
    """An RPC caller that can also diagnose the agent's cluster state."""

    def diagnosis(self) -> Diagnosis: ...

    def local_leader_address(self) -> str | None: ...


class Status:
    """Reports the leader, the peers and the diagnosis. Only the diagnosis needs a token."""

    def __init__(self, caller: DiagnosingCaller, defaults: Defaults, findings: CurrentFindings) -> None:
        self._findings = findings
        self._caller = caller
        self._defaults = defaults

    def routes(self) -> list[Route]:
        return [
            Route("/v1/status/leader", (("GET", self.leader),), ANYONE, shows=self._leader_address),
            Route("/v1/status/peers", (("GET", self.peers),), ANYONE),
            Route(
                "/v1/status/diagnosis",
                (("GET", self.diagnosis),),
                needs_node_permission("agent:read", self._defaults.node_name),
            ),
        ]

    def _leader_address(self) -> str | None:
        return self._caller.local_leader_address()

    async def leader(self, request: Request) -> Response:
        """Return the Raft leader's `ip:port`, empty if there is none."""
        reply = await self._caller.call(STATUS_LEADER, datacenter_read_request(request, self._defaults))
        return json_response(reply, request, pretty=self._defaults.pretty)

    async def peers(self, request: Request) -> Response:
        """List the addresses in the Raft configuration."""
        reply = await self._caller.call(STATUS_PEERS, datacenter_read_request(request, self._defaults))
        return json_response(reply or [], request, pretty=self._defaults.pretty)

    async def diagnosis(self, request: Request) -> Response:
        """Report what is wrong with this agent and its cluster, and why there is no leader. Specific to pyconsul."""
        findings = await self._findings(lambda node: request.caller is None or request.rights.node_read(node))
        diagnosis = replace(self._caller.diagnosis(), release=VERSION, findings=findings)
        return json_response(diagnosis, request, pretty=self._defaults.pretty)
