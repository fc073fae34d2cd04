"""The ACL token resolver of a client agent, which fetches tokens, policies and roles from servers."""

from __future__ import annotations

from collections.abc import Awaitable

from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.acl.policies import AuthorizerCache, recovery_authorizer
from pyconsul_agent.acl.resolved import PermissionCheck, ResolvedToken
from pyconsul_agent.acl.settings import ACLSettings
from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Clock
from pyconsul_agent.runtime.token_source import Call, TokenSource
from pyconsul_agent.runtime.token_watch import TokenWatch
from pyconsul_agent.runtime.tokens import RemoteTokens


class ClientTokens:
    """Resolves secrets by asking servers. Implements `acl.resolved.TokenResolver`."""

    def __init__(
        self,
        call: Call,
        own_tokens: OwnTokens,
        settings: ACLSettings,
        clock: Clock,
        log: Log,
        *,
        datacenter: str,
        node: str,
    ) -> None:
        self._own_tokens = own_tokens
        self._recovery_token = ResolvedToken(recovery_authorizer(node), alias=f"agent-recovery:{node}")
        authorizers = AuthorizerCache(default_allow=settings.default_allow)
        source = TokenSource(call, settings, authorizers, clock, datacenter=datacenter, source_datacenter=datacenter)
        self._tokens = RemoteTokens(source.look_up, settings, authorizers, clock, log, follows_server_acl_mode=True)
        self._watch = TokenWatch(self, log)

    async def close(self) -> None:
        """Cancel any pending token lookups."""
        await self._watch.close()
        await self._tokens.close()

    def resolve_nowait(self, secret: str) -> ResolvedToken | None:
        """Resolve a secret without contacting a server, or return None if that is not possible."""
        if self._own_tokens.is_recovery_secret(secret):
            return self._recovery_token
        return self._tokens.resolve_nowait(secret)

    async def resolve(self, secret: str) -> ResolvedToken:
        """Resolve a secret to its token, asking the servers if necessary."""
        if self._own_tokens.is_recovery_secret(secret):
            return self._recovery_token
        return await self._tokens.resolve(secret)

    async def resolve_promptly(self, secret: str) -> ResolvedToken:
        """Resolve a secret without waiting for unresponsive servers, unless `down_policy` would deny the request."""
        if self._own_tokens.is_recovery_secret(secret):
            return self._recovery_token
        return await self._tokens.resolve_promptly(secret)

    def run_while_authorized[T](
        self, secret: str, is_authorized: PermissionCheck, awaitable: Awaitable[T]
    ) -> Awaitable[T]:
        """Await `awaitable`, but cancel it if the token stops satisfying `is_authorized`."""
        return self._watch.run_while_authorized(secret, is_authorized, awaitable)

    def is_lasting(self, secret: str) -> bool:
        """Return False, because a client caches tokens and their permissions can change over time."""
        return False
