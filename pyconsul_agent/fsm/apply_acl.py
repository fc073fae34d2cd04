"""Applies the log's ACL commands, which store and delete rows in batches. ACLs are not enforced here."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm.unknown import read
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

LEGACY = TokenRules(legacy=True)


def _legacy(txn: Txn, body: bytes) -> str | bool | ACL | None:
    """Apply a command of the pre-1.4 ACL API. Consul 1.10 still writes its sets and deletes."""
    request = read(txn, ACLRequest, body)
    match request.op:
        case "set" | "force-set":
            acl.put_token(txn, acl.from_legacy_token(request.acl), LEGACY)
            return request.acl.id
        case "delete":
            acl.delete_token_by_secret(txn, request.acl.id)
            return None
        case "bootstrap-init":
            return txn.tables.index.get(exact_key(acl.BOOTSTRAP)) is None
        case "bootstrap-now":
            acl.bootstrap(txn, acl.from_legacy_token(request.acl), 0, LEGACY)
            return acl.to_legacy_token(txn.tables.acl_tokens.rows[exact_key(request.acl.id)])
    raise RPCError(f"Invalid ACL operation '{request.op}'")


def _bootstrap(txn: Txn, body: bytes) -> None:
    request = read(txn, ACLTokenBootstrapRequest, body)
    acl.bootstrap(txn, request.token, request.reset_index)


def _token_set(txn: Txn, body: bytes) -> None:
    request = read(txn, ACLTokenBatchSetRequest, body)
    rules = TokenRules(
        compare=request.cas,
        allow_missing_links=request.allow_missing_links,
        prohibit_unprivileged=request.prohibit_unprivileged,
        from_replication=request.from_replication,
    )
    for token in request.tokens or ():
        acl.put_token(txn, token, rules)


def _role_set(txn: Txn, body: bytes) -> None:
    request = read(txn, ACLRoleBatchSetRequest, body)
    for role in request.roles or ():
        acl.put_role(txn, role, allow_missing_links=request.allow_missing_links)


def _each(form: type, field: str, change: Callable[[Txn, Any], None]) -> Callable[[Txn, bytes], None]:
    """Return a handler for a batch command, which calls `change` for each item in the request's `field`."""

    def handler(txn: Txn, body: bytes) -> None:
        request: object = read(txn, form, body)
        for item in getattr(request, field) or ():
            change(txn, item)

    return handler


HANDLERS: dict[int, Callable[[Txn, bytes], Any]] = {
    CommandType.ACL: _legacy,
    CommandType.ACL_BOOTSTRAP: _bootstrap,
    CommandType.ACL_TOKEN_SET: _token_set,
    CommandType.ACL_TOKEN_DELETE: _each(ACLTokenBatchDeleteRequest, "token_ids", acl.delete_token),
    CommandType.ACL_POLICY_SET: _each(ACLPolicyBatchSetRequest, "policies", acl.put_policy),
    CommandType.ACL_POLICY_DELETE: _each(ACLPolicyBatchDeleteRequest, "policy_ids", acl.delete_policy),
    CommandType.ACL_ROLE_SET: _role_set,
    CommandType.ACL_ROLE_DELETE: _each(ACLRoleBatchDeleteRequest, "role_ids", acl.delete_role),
    CommandType.ACL_BINDING_RULE_SET: _each(ACLBindingRuleBatchSetRequest, "binding_rules", acl.put_binding_rule),
    CommandType.ACL_BINDING_RULE_DELETE: _each(
        ACLBindingRuleBatchDeleteRequest, "binding_rule_ids", acl.delete_binding_rule
    ),
    CommandType.ACL_AUTH_METHOD_SET: _each(ACLAuthMethodBatchSetRequest, "auth_methods", acl.put_auth_method),
    CommandType.ACL_AUTH_METHOD_DELETE: _each(
        ACLAuthMethodBatchDeleteRequest, "auth_method_names", acl.delete_auth_method
    ),
}
