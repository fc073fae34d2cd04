"""The legacy ACL RPCs from before Consul 1.4, whose tokens carry their own rules, all of which match by prefix.

The leader later assigns such a token an accessor (`server.leader.acl`), so that the current API can show it.
"""

from __future__ import annotations

import hashlib

from pyconsul_agent.acl.authorizer import merge_policies
from pyconsul_agent.acl.filters import HIDDEN
from pyconsul_agent.acl.legacy import to_legacy_policy
from pyconsul_agent.acl.policies import MANAGEMENT, expires_ns
from pyconsul_agent.acl.resolved import ANONYMOUS, ROOT_SECRETS
from pyconsul_agent.acl.review import lint_policy
from pyconsul_agent.acl.rules import parse_rules
from pyconsul_agent.errors import PermissionDenied, RPCError, TokenNotFound
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.acl.resolver import policy_texts
from pyconsul_agent.server.endpoints.acl.shared import ACLService
from pyconsul_agent.server.endpoints.rpc_service import query_handler, rpc_handler
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.state import acl, acl_reads
from pyconsul_agent.state.keys import exact_key
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import acl_methods as methods
from pyconsul_agent.structs.acl import ACL, ACLToken
from pyconsul_agent.structs.acl_requests import (
    ACLInitialTokenBootstrapRequest,
    ACLPolicyResolveLegacyRequest,
    ACLPolicyResolveLegacyResponse,
    ACLRequest,
    ACLSpecificRequest,
    IndexedACLs,
)
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.requests import DCSpecificRequest

CLIENT = "client"
SET, DELETE = "set", "delete"


class LegacyACLs(ACLService):
    """The legacy ACL endpoints."""

    @rpc_handler(methods.APPLY)
    async def apply(self, request: ACLRequest) -> str:
        """Set or delete a token, and return its secret."""
        row = request.acl
        if request.op == SET:
            row = self._validate_token(row)
        elif request.op == DELETE:
            if not row.id:
                raise RPCError("Missing ACL ID")
            if row.id == ANONYMOUS:
                raise PermissionDenied("Permission denied: Cannot delete anonymous token")
        else:
            raise RPCError("Invalid ACL Operation")
        stored_token = self._store.tables.acl_tokens.get(exact_key(row.id))
        self._require_allowed(stored_token, acl.from_legacy_token(row) if request.op == SET else None)
        await propose(self._proposer, CommandType.ACL, replace(request, acl=row))
        return row.id

    def _validate_token(self, row: ACL) -> ACL:
        """Validate the token, and return it normalized for the log. Raises RPCError."""
        if row.type not in (CLIENT, MANAGEMENT):
            raise RPCError("Invalid ACL Type")
        if row.id in ROOT_SECRETS:
            raise PermissionDenied("Permission denied: Cannot modify root ACL")
        if row.id == HIDDEN:  # a client read a redacted token and is writing it back
            raise RPCError(f"Invalid ACL ID: {HIDDEN} is a placeholder for a redacted secret")
        existing_token = self._store.tables.acl_tokens.get(exact_key(row.id)) if row.id else None
        if existing_token is not None and not existing_token.type:
            raise RPCError("Cannot use legacy endpoint to modify a non-legacy token")
        try:
            warnings = lint_policy(
                row.rules, legacy=True, is_stored=existing_token is not None and existing_token.rules == row.rules
            )
        except RPCError as error:
            raise RPCError(f"ACL rule compilation failed: {error}") from None
        for warning in warnings:
            self._log.warn("A legacy token's rules may not work as intended", token_name=row.name, problem=warning)
        return row if row.id else replace(row, id=self._new_uuid())

    @query_handler(methods.GET, row="acls")
    def get(self, request: ACLSpecificRequest, store: Store, watch: WatchSet) -> IndexedACLs:
        """Read a token by its secret, if it is a legacy token."""
        index, token = acl_reads.token_by_secret(store, watch, request.acl)
        return IndexedACLs(index=index, acls=None if token is None or not token.type else (acl.to_legacy_token(token),))

    @query_handler(methods.LIST)
    def list(self, request: DCSpecificRequest, store: Store, watch: WatchSet) -> IndexedACLs:
        """List all legacy tokens."""
        index, rows = acl_reads.tokens(store, watch, lambda token: bool(token.type))
        return IndexedACLs(index=index, acls=tuple(map(acl.to_legacy_token, sorted(rows, key=_secret))))

    @rpc_handler(methods.GET_POLICY)
    async def get_policy(self, request: ACLPolicyResolveLegacyRequest) -> ACLPolicyResolveLegacyResponse:
        """Return a secret's merged and parsed rules, for agents that use legacy token resolution."""
        token = acl_reads.token_by_secret(self._store, WatchSet(), request.acl)[1]
        if token is None or expires_ns(token) <= self._wall_ns():
            raise TokenNotFound
        texts = policy_texts(self._store, token, self._datacenter_role.datacenter)
        if not texts:
            raise TokenNotFound
        etag = hashlib.blake2b(repr(texts).encode("utf-8", "surrogateescape"), digest_size=16).hexdigest()
        policy = None
        if etag != request.etag:
            policy = to_legacy_policy(merge_policies([parse_rules(text.rules, legacy=text.legacy) for text in texts]))
        reply = ACLPolicyResolveLegacyResponse(
            etag=etag, parent=self._settings.default_policy, policy=policy, ttl=duration(self._settings.policy_ttl_s)
        )
        return self._blocking.finish(reply)

    @rpc_handler(methods.BOOTSTRAP)
    async def bootstrap(self, request: DCSpecificRequest) -> ACL:
        """Create the first management token, and return it in the legacy format."""
        rpc_request = ACLInitialTokenBootstrapRequest(datacenter=self._datacenter_role.datacenter)
        token = await self._remote(methods.BOOTSTRAP_TOKENS, rpc_request)
        return acl.to_legacy_token(token)


def _secret(token: ACLToken) -> str:
    return token.secret_id
