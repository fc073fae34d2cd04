"""Enforces ACLs on the legacy RPC: each command requires the permissions of its HTTP route."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from pyconsul_agent.acl.access import Access, is_allowed
from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.acl.resolved import TokenResolver
from pyconsul_agent.errors import PermissionDenied


class Peer(NamedTuple):
    """The client that sends a command to the agent on `node`."""

    secret: str
    rights: Authorizer
    node: str = ""

    def __repr__(self) -> str:
        return f"Peer(node={self.node!r})"


class CommandGate:
    """Authorizes commands with the token in the request header, or else with the agent's default token."""

    def __init__(
        self, tokens: TokenResolver, agent_tokens: OwnTokens, on_denied: Callable[[str, str], None], *, node_name: str
    ) -> None:
        """Set up the gate.

        `on_denied` is called with the command and the token's accessor ID for each denied request.
        """
        self._tokens = tokens
        self._agent_tokens = agent_tokens
        self._on_denied = on_denied
        self._node_name = node_name

    async def admit(self, command: str, access: Access, secret: str) -> Peer:
        """Authorize a command and return its sender. Raises PermissionDenied, TokenNotFound or RPCError."""
        secret = secret or self._agent_tokens.default
        caller = await self._tokens.resolve(secret)
        peer = Peer(secret, caller.authorizer, self._node_name)
        if not is_allowed(access, peer.rights, peer):
            self._on_denied(command, caller.accessor_id)
            raise PermissionDenied
        return peer

    async def run_while_authorized(self, peer: Peer, access: Access, wait: Awaitable[object]) -> None:
        """Wait on behalf of an authorized peer. Raises PermissionRevoked if the peer loses its permission."""
        await self._tokens.run_while_authorized(
            peer.secret, lambda caller: is_allowed(access, caller.authorizer, peer), wait
        )
