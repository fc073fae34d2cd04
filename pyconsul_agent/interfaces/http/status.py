"""`/v1/status/`: the leader, the Raft peers, and the diagnosis (a pyconsul addition)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from pyconsul_agent.acl.access import ANYONE
from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.acl.resolved import UNRESTRICTED
from pyconsul_agent.acl.rules import READ
from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.interfaces.http.agent_rights import needs_node_permission
from pyconsul_agent.interfaces.http.params import Defaults, datacenter_read_request, request_token
from pyconsul_agent.interfaces.http.server.message import Request, Response, json_response
from pyconsul_agent.interfaces.http.server.routes import Route
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.diagnosis import (
    ACCESSOR_IDS,
    NODE_NAMES,
    PEER_NAMES,
    SERVICE_NAMES,
    Diagnosis,
    Finding,
    Reader,
)
from pyconsul_agent.structs.methods import STATUS_LEADER, STATUS_PEERS
from pyconsul_agent.version import VERSION

CurrentFindings = Callable[[Reader], Awaitable[tuple[Finding, ...]]]
"""A callable that returns the current findings, as far as a reader may see them."""
HIDDEN_DIVERGENCE = "the reasons are hidden from a token that may not read all nodes and services"


class DiagnosingCaller(RPCCaller, Protocol):
    """An RPC caller that can also diagnose the agent's cluster state."""

    def diagnosis(self) -> Diagnosis: ...

    def local_leader_address(self) -> str | None: ...


class Status:
    """Reports the leader, the peers and the diagnosis. Only the diagnosis needs a token."""

    def __init__(
        self, caller: DiagnosingCaller, defaults: Defaults, findings: CurrentFindings, tokens: OwnTokens
    ) -> None:
        self._tokens = tokens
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
        reader = self._reader(request)
        findings = await self._findings(reader)
        diagnosis = replace(self._caller.diagnosis(), release=VERSION, findings=findings)
        if diagnosis.divergence and not reader.reads_all >= {SERVICE_NAMES, NODE_NAMES}:
            diagnosis = replace(diagnosis, divergence=(HIDDEN_DIVERGENCE,))
        return json_response(diagnosis, request, pretty=self._defaults.pretty)

    def _reader(self, request: Request) -> Reader:
        """Return which names the caller may see.

        `troubleshoot` uses the recovery token, which stands for the machine. Like the machine, and as in the list of
        problems, it sees the catalog's names, but no keys and no tokens.
        """
        rights = (request.caller or UNRESTRICTED).authorizer
        is_machine = self._tokens.is_recovery_secret(request_token(request, self._defaults))
        may_read_all = {
            SERVICE_NAMES: is_machine or rights.service_read_all(),
            PEER_NAMES: is_machine or rights.peering_read(),
            NODE_NAMES: rights.node_read_all(),
            ACCESSOR_IDS: rights.acl_read(),
        }
        return Reader(
            reads_all={sort for sort, is_allowed in may_read_all.items() if is_allowed},
            reads_node=rights.node_read,
            reads_keys_under=lambda prefix: rights.keys.lowest_level_under(prefix.encode()) >= READ,
        )
