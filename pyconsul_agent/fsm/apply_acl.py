"""Applies the log's ACL commands, which store and delete rows in batches. ACLs are not enforced here."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm.unknown import decode_noting_losses
from pyconsul_agent.state import acl
from pyconsul_agent.state.acl import TokenRules
from pyconsul_agent.state.keys import exact_key
from pyconsul_agent.state.store import Txn
from pyconsul_agent.structs.acl import ACL
from pyconsul_agent.structs.acl_commands import (
    ACLAuthMethodBatchDeleteRequest,
    ACLAuthMethodBatchSetRequest,
    ACLBindingRuleBatchDeleteRequest,
    ACLBindingRuleBatchSetRequest,
    ACLPolicyBatchDeleteRequest,
    ACLPolicyBatchSetRequest,
    ACLRoleBatchDeleteRequest,
    ACLRoleBatchSetRequest,
    ACLTokenBatchDeleteRequest,
    ACLTokenBatchSetRequest,
    ACLTokenBootstrapRequest,
)
from pyconsul_agent.structs.acl_requests import ACLRequest
from pyconsul_agent.structs.commands import CommandType

LEGACY_TOKEN_RULES = TokenRules(legacy=True)


def _apply_legacy(txn: Txn, body: bytes) -> str | bool | ACL | None:
    """Apply a command of the pre-1.4 ACL API. Consul 1.10 still writes its sets and deletes."""
    request = decode_noting_losses(txn, ACLRequest, body)
    match request.op:
        case "set" | "force-set":
            acl.put_token(txn, acl.from_legacy_token(request.acl), LEGACY_TOKEN_RULES)
            return request.acl.id
        case "delete":
            acl.delete_token_by_secret(txn, request.acl.id)
            return None
        case "bootstrap-init":
            return txn.tables.index.get(exact_key(acl.BOOTSTRAP_INDEX)) is None
        case "bootstrap-now":
            acl.bootstrap(txn, acl.from_legacy_token(request.acl), 0, LEGACY_TOKEN_RULES)
            return acl.to_legacy_token(txn.tables.acl_tokens.rows[exact_key(request.acl.id)])
    raise RPCError(f"Invalid ACL operation '{request.op}'")


def _apply_bootstrap(txn: Txn, body: bytes) -> None:
    request = decode_noting_losses(txn, ACLTokenBootstrapRequest, body)
    acl.bootstrap(txn, request.token, request.reset_index)


def _apply_token_set(txn: Txn, body: bytes) -> None:
    request = decode_noting_losses(txn, ACLTokenBatchSetRequest, body)
    rules = TokenRules(
        compare=request.cas,
        allow_missing_links=request.allow_missing_links,
        prohibit_unprivileged=request.prohibit_unprivileged,
        from_replication=request.from_replication,
    )
    for token in request.tokens or ():
        acl.put_token(txn, token, rules)


def _apply_role_set(txn: Txn, body: bytes) -> None:
    request = decode_noting_losses(txn, ACLRoleBatchSetRequest, body)
    for role in request.roles or ():
        acl.put_role(txn, role, allow_missing_links=request.allow_missing_links)


def _batch_handler(request_type: type, field: str, change: Callable[[Txn, Any], None]) -> Callable[[Txn, bytes], None]:
    """Return a handler for a batch command, which calls `change` for each item in the request's `field`."""

    def handler(txn: Txn, body: bytes) -> None:
        request: object = decode_noting_losses(txn, request_type, body)
        for item in getattr(request, field) or ():
            change(txn, item)

    return handler


HANDLERS: dict[int, Callable[[Txn, bytes], Any]] = {
    CommandType.ACL: _apply_legacy,
    CommandType.ACL_BOOTSTRAP: _apply_bootstrap,
    CommandType.ACL_TOKEN_SET: _apply_token_set,
    CommandType.ACL_TOKEN_DELETE: _batch_handler(ACLTokenBatchDeleteRequest, "token_ids", acl.delete_token),
    CommandType.ACL_POLICY_SET: _batch_handler(ACLPolicyBatchSetRequest, "policies", acl.put_policy),
    CommandType.ACL_POLICY_DELETE: _batch_handler(ACLPolicyBatchDeleteRequest, "policy_ids", acl.delete_policy),
    CommandType.ACL_ROLE_SET: _apply_role_set,
    CommandType.ACL_ROLE_DELETE: _batch_handler(ACLRoleBatchDeleteRequest, "role_ids", acl.delete_role),
    CommandType.ACL_BINDING_RULE_SET: _batch_handler(
        ACLBindingRuleBatchSetRequest, "binding_rules", acl.put_binding_rule
    ),
    CommandType.ACL_BINDING_RULE_DELETE: _batch_handler(
        ACLBindingRuleBatchDeleteRequest, "binding_rule_ids", acl.delete_binding_rule
    ),
    CommandType.ACL_AUTH_METHOD_SET: _batch_handler(ACLAuthMethodBatchSetRequest, "auth_methods", acl.put_auth_method),
    CommandType.ACL_AUTH_METHOD_DELETE: _batch_handler(
        ACLAuthMethodBatchDeleteRequest, "auth_method_names", acl.delete_auth_method
    ),
}
