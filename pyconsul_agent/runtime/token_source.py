"""Fetches an ACL token, and its linked roles and policies, from a datacenter's servers.

A client agent or a starting server queries its own datacenter. A server in a secondary datacenter queries the primary.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Protocol

from pyconsul_agent.acl.policies import AuthorizerCache, PolicyText, effective_policies
from pyconsul_agent.acl.resolved import ResolvedToken, TokenLinks
from pyconsul_agent.acl.settings import ACLSettings
from pyconsul_agent.acl.token_cache import RowCache
from pyconsul_agent.aio.pacing import run_paced
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import Forbidden
from pyconsul_agent.structs import acl_methods as methods
from pyconsul_agent.structs.acl import ACLPolicy, ACLRole, ACLToken
from pyconsul_agent.structs.acl_requests import (
    BY_SECRET,
    ACLPolicyBatchGetRequest,
    ACLRoleBatchGetRequest,
    ACLTokenGetRequest,
)
from pyconsul_agent.structs.methods import Method


class Call(Protocol):
    """A callable that makes an RPC to a server."""

    async def __call__[RequestT, ReplyT](self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT: ...


class ReplicatedACLs(Protocol):
    """The policies and roles that have been replicated to this server."""

    def role(self, role_id: str) -> ACLRole | None: ...

    def policy(self, policy_id: str) -> ACLPolicy | None: ...

    def has_policies(self) -> bool: ...


class TokenSource:
    """Fetches tokens. Policies and roles are cached separately, because many tokens share them."""

    def __init__(
        self,
        call: Call,
        settings: ACLSettings,
        authorizers: AuthorizerCache,
        clock: Clock,
        *,
        datacenter: str,
        source_datacenter: str,
        replicated_copies: ReplicatedACLs | None = None,
        allow_stale: bool = True,
    ) -> None:
        """Create a source that resolves permissions for `datacenter`.

        Anything that is not in `replicated_copies` is fetched from the datacenter named by `source_datacenter`.
        """
        self._call = call
        self._allow_stale = allow_stale
        self._authorizers = authorizers
        self._clock = clock
        self._datacenter = datacenter
        self._source_datacenter = source_datacenter
        self._replicated_copies = replicated_copies
        self._policies: RowCache[ACLPolicy] = RowCache(settings.policy_ttl_s)
        self._roles: RowCache[ACLRole] = RowCache(settings.role_ttl_s)

    async def look_up(self, secret: str) -> ResolvedToken | None:
        """Resolve a secret, or return None if there is no such token.

        Raises ConsulError if that cannot be determined.
        """
        request = ACLTokenGetRequest(
            datacenter=self._source_datacenter,
            token_id=secret,
            token_id_type=BY_SECRET,
            token=secret,
            allow_stale=self._allow_stale,
        )
        reply = await self._call(methods.TOKEN_READ, request)
        if (token := reply.token) is None:
            return None
        if token.local and (reply.source_datacenter or self._source_datacenter) != self._datacenter:
            # compat: Consul treats this as an outage, so a down policy of `allow` gives such a token full access.
            return None
        try:
            links = await self._fetch_links(token, secret)
        except Forbidden:  # a cached role has lost a policy
            self._roles.clear()
            raise
        return ResolvedToken(
            await run_paced(self._authorizers.build_in_steps(self._policy_texts(token, links))), token, links
        )

    def with_authorizer(self, token: ACLToken, links: TokenLinks) -> ResolvedToken:
        """Return a token with its current rights. Replicated roles and policies take precedence over fetched ones."""
        return ResolvedToken(self._authorizers.authorizer_for(self._policy_texts(token, links)), token, links)

    def _policy_texts(self, token: ACLToken, links: TokenLinks) -> list[PolicyText]:
        replicated_acls = self._replicated_copies
        return effective_policies(
            token,
            role=lambda role_id: (
                (replicated_acls.role(role_id) if replicated_acls else None) or links.roles.get(role_id)
            ),
            policy=lambda policy_id: (
                (replicated_acls.policy(policy_id) if replicated_acls else None) or links.policies.get(policy_id)
            ),
            datacenter=self._datacenter,
        )

    async def _fetch_links(self, token: ACLToken, secret: str) -> TokenLinks:
        async def fetch_roles(ids: tuple[str, ...]) -> Sequence[ACLRole]:
            request = ACLRoleBatchGetRequest(
                role_ids=ids, datacenter=self._source_datacenter, token=secret, allow_stale=self._allow_stale
            )
            return (await self._call(methods.ROLE_RESOLVE, request)).roles or ()

        async def fetch_policies(ids: tuple[str, ...]) -> Sequence[ACLPolicy]:
            request = ACLPolicyBatchGetRequest(
                policy_ids=ids, datacenter=self._source_datacenter, token=secret, allow_stale=self._allow_stale
            )
            return (await self._call(methods.POLICY_RESOLVE, request)).policies or ()

        replicated_acls = self._replicated_copies
        ids_to_fetch = [link.id for link in token.roles or ()]
        # A replicated role may still link to deleted policies, for which the primary refuses requests. So use it only
        # if policies are replicated too, and resolve its links from those alone.
        if replicated_acls and replicated_acls.has_policies():
            ids_to_fetch = [role_id for role_id in ids_to_fetch if not replicated_acls.role(role_id)]
        roles = await self._rows(self._roles, ids_to_fetch, fetch_roles)
        owners: list[ACLToken | ACLRole] = [token, *roles.values()]
        policy_ids = [link.id for owner in owners for link in owner.policies or ()]
        ids_to_fetch = [row_id for row_id in policy_ids if not (replicated_acls and replicated_acls.policy(row_id))]
        return TokenLinks(roles, await self._rows(self._policies, ids_to_fetch, fetch_policies))

    async def _rows[RowT: (ACLPolicy, ACLRole)](
        self,
        row_cache: RowCache[RowT],
        ids: Iterable[str],
        fetch_rows: Callable[[tuple[str, ...]], Awaitable[Sequence[RowT]]],
    ) -> dict[str, RowT]:
        """Return rows from the cache, fetching the rest.

        A row missing from the reply is deleted or not yet on that server.
        """
        now = self._clock.monotonic()
        unique_ids = dict.fromkeys(ids)
        rows = {row_id: row for row_id in unique_ids if (row := row_cache.get_fresh(row_id, now)) is not None}
        if missing_ids := tuple(row_id for row_id in unique_ids if row_id not in rows):
            for row in await fetch_rows(missing_ids):
                rows[row.id] = row
                row_cache.put(row.id, row, now)
        return rows
