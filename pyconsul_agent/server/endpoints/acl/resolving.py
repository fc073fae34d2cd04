"""The RPCs that other agents use to fetch a token's policies and roles, or to check its permissions."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from pyconsul_agent.acl.access import evaluate_permission
from pyconsul_agent.acl.resolved import ResolvedToken
from pyconsul_agent.errors import PermissionDenied, RPCError
from pyconsul_agent.server.endpoints.rpc_service import StoreService, rpc_handler
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state import acl_reads
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import acl_methods as methods
from pyconsul_agent.structs.acl import ACLPolicy, ACLRole
from pyconsul_agent.structs.acl_requests import (
    ACLAuthorizationResponse,
    ACLPolicyBatchGetRequest,
    ACLPolicyBatchResponse,
    ACLReplicationStatus,
    ACLRoleBatchGetRequest,
    ACLRoleBatchResponse,
    RemoteACLAuthorizationRequest,
)
from pyconsul_agent.structs.requests import DCSpecificRequest


class TokenResolution(StoreService):
    """Serves other agents' ACL reads. `replication_status` describes the replication from the primary."""

    def __init__(
        self, store: Store, blocking: BlockingQueries, replication_status: Callable[[], ACLReplicationStatus]
    ) -> None:
        super().__init__(store, blocking)
        self._replication_status = replication_status

    @rpc_handler(methods.POLICY_RESOLVE)
    async def policies(self, request: ACLPolicyBatchGetRequest, *, caller: ResolvedToken) -> ACLPolicyBatchResponse:
        """Return the requested policies. Those not linked to the caller's token or its roles require `acl:read`."""
        token = caller.token
        token_policies = None if token is None else token.policies
        links = {link.id for link in token_policies or ()}
        for role in self._roles_of(caller):
            links |= {link.id for link in role.policies or ()}
        _require_linked(caller, request.policy_ids, links)
        index, rows = acl_reads.policies(self._store, WatchSet(), request.policy_ids or ())
        rows = _with_fetched(rows, request.policy_ids, caller.fetched.policies if caller.fetched else {})
        return self._blocking.finish(ACLPolicyBatchResponse(index=index, policies=tuple(rows) or None))

    @rpc_handler(methods.ROLE_RESOLVE)
    async def roles(self, request: ACLRoleBatchGetRequest, *, caller: ResolvedToken) -> ACLRoleBatchResponse:
        """Return the requested roles. Those not linked to the caller's token require `acl:read`."""
        _require_linked(caller, request.role_ids, {role.id for role in self._roles_of(caller)})
        index, rows = acl_reads.roles(self._store, WatchSet(), request.role_ids or ())
        rows = _with_fetched(rows, request.role_ids, caller.fetched.roles if caller.fetched else {})
        return self._blocking.finish(ACLRoleBatchResponse(index=index, roles=tuple(rows) or None))

    def _roles_of(self, caller: ResolvedToken) -> list[ACLRole]:
        links = (caller.token.roles if caller.token is not None else None) or ()
        ids = [link.id for link in links]
        stored_roles = acl_reads.roles(self._store, WatchSet(), ids)[1]
        return _with_fetched(stored_roles, ids, caller.fetched.roles if caller.fetched else {})

    @rpc_handler(methods.AUTHORIZE)
    async def authorize(
        self, request: RemoteACLAuthorizationRequest, *, caller: ResolvedToken
    ) -> list[ACLAuthorizationResponse]:
        """Check a list of permissions, and return whether the caller has each one."""
        return [
            ACLAuthorizationResponse(
                resource=check.resource,
                segment=check.segment,
                access=check.access,
                allow=evaluate_permission(caller.authorizer, check.resource, check.access, check.segment),
            )
            for check in request.requests or ()
        ]

    @rpc_handler(methods.REPLICATION_STATUS)
    async def replication_status(self, request: DCSpecificRequest) -> ACLReplicationStatus:
        """Return the status of ACL replication from the primary datacenter."""
        return self._replication_status()


def _with_fetched[RowT: ACLPolicy | ACLRole](
    stored_rows: Sequence[RowT], requested_ids: Iterable[str] | None, fetched_rows: Mapping[str, RowT]
) -> list[RowT]:
    """Add the caller's requested rows that were fetched from the primary but have not been replicated here."""
    missing_ids = set(requested_ids or ()) - {row.id for row in stored_rows}
    return [*stored_rows, *(row for row_id, row in fetched_rows.items() if row_id in missing_ids)]


def _require_linked(caller: ResolvedToken, requested_ids: Iterable[str] | None, linked_ids: set[str]) -> None:
    """Raise PermissionDenied if a caller without `acl:read` requests a row that is not linked to its token."""
    if caller.down_policy:  # report an outage to the calling agent too, not a denial
        raise RPCError("the token cannot be resolved: the primary datacenter is not responding")
    if not set(requested_ids or ()) <= linked_ids and not caller.authorizer.acl_read():
        raise PermissionDenied
