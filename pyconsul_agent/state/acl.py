"""Applies Raft commands to ACL tokens, policies, roles, binding rules and auth methods.

This module does not enforce ACLs. Rows link to each other by ID. The name stored with an ID is the target's name at the
time the link was written.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.state.keys import exact_key, row_id
from pyconsul_agent.state.rows import delete_if_present, put_indexed
from pyconsul_agent.state.store import Txn
from pyconsul_agent.state.table import Table, fold
from pyconsul_agent.structs.acl import (
    ACL,
    ACLAuthMethod,
    ACLBindingRule,
    ACLNodeIdentity,
    ACLPolicy,
    ACLRole,
    ACLRolePolicyLink,
    ACLServiceIdentity,
    ACLToken,
    ACLTokenPolicyLink,
    ACLTokenRoleLink,
)
from pyconsul_agent.structs.acl_builtin import ANONYMOUS_ID, MANAGEMENT_POLICY, matches_builtin_rules
from pyconsul_agent.structs.base import convert_struct
from pyconsul_agent.wire.go.gotypes import quote

TOKENS = "acl-tokens"
POLICIES = "acl-policies"
ROLES = "acl-roles"
AUTHORIZATION_TABLES = (TOKENS, POLICIES, ROLES)
"""The tables that determine a token's permissions."""
BINDING_RULES = "acl-binding-rules"
AUTH_METHODS = "acl-auth-methods"
BOOTSTRAP_INDEX = "acl-token-bootstrap"
BOOTSTRAP_NOT_ALLOWED = "ACL bootstrap no longer allowed"


class TokenRules(Record):
    """Options that control how a token is validated and stored."""

    compare: bool = False
    allow_missing_links: bool = False
    prohibit_unprivileged: bool = False
    from_replication: bool = False
    legacy: bool = False


# --- tokens -----------------------------------------------------------------------------------------------------


DEFAULT_TOKEN_RULES = TokenRules()


def bootstrap(txn: Txn, token: ACLToken, reset_index: int, rules: TokenRules = DEFAULT_TOKEN_RULES) -> None:
    """Store the initial management token. A repeated bootstrap must give the index of the previous one."""
    bootstrap_index = txn.tables.index.get(exact_key(BOOTSTRAP_INDEX))
    if bootstrap_index is not None and reset_index == 0:
        raise RPCError(BOOTSTRAP_NOT_ALLOWED)
    if bootstrap_index is not None and reset_index != bootstrap_index:
        raise RPCError("Invalid ACL bootstrap reset index")
    try:
        put_token(txn, token, rules)
    except RPCError as error:
        raise RPCError(f"failed inserting bootstrap token: {error}") from None
    txn.set_index(BOOTSTRAP_INDEX)


def put_token(txn: Txn, token: ACLToken, rules: TokenRules) -> None:
    """Insert or replace a token, found by its secret. Raises RPCError."""
    if not token.secret_id:
        raise RPCError("Missing ACL Token SecretID")
    if not rules.legacy and not token.accessor_id:
        raise RPCError("Missing ACL Token AccessorID")
    if rules.from_replication and token.local:
        raise RPCError("Cannot replicate local tokens")
    existing = txn.tables.acl_tokens.get(exact_key(token.secret_id))
    if rules.compare and (existing.modify_index if existing is not None else 0) != token.modify_index:
        return
    if rules.legacy and existing is not None:
        if _is_modern(existing):
            raise RPCError("failed inserting acl token: cannot use legacy endpoint to modify a non-legacy token")
        token = replace(token, accessor_id=existing.accessor_id)
    token = _with_link_names(txn, token, rules)
    if existing is not None and existing.accessor_id and token.accessor_id != existing.accessor_id:
        raise RPCError("The ACL Token AccessorID field is immutable")
    digest = token_hash(token) if token.hash is None else token.hash
    put_indexed(txn, txn.tables.acl_tokens, exact_key(token.secret_id), token, hash=digest)
    txn.raise_index(TOKENS)


def _is_modern(token: ACLToken) -> bool:
    """Return whether a token uses features that were added in Consul 1.4 or later."""
    links = (token.policies, token.roles, token.service_identities, token.node_identities, token.auth_method)
    return not token.type or token.expiration_time is not None or any(links)


def _with_link_names(txn: Txn, token: ACLToken, rules: TokenRules) -> ACLToken:
    """Return the token with the names of its linked policies and roles filled in."""
    policies = [
        ACLTokenPolicyLink(
            id=link.id, name=_resolve_link_name(txn.tables.acl_policies, link.id, link.name, "policies", rules)
        )
        for link in token.policies or ()
    ]
    roles = [
        ACLTokenRoleLink(id=link.id, name=_resolve_link_name(txn.tables.acl_roles, link.id, link.name, "roles", rules))
        for link in token.roles or ()
    ]
    method = txn.tables.acl_auth_methods.get(fold(token.auth_method))
    if token.auth_method and not rules.from_replication and method is None:
        raise RPCError(f"No such auth method with Name: {token.auth_method}")
    _check_identities("Token", token.service_identities, token.node_identities)
    if rules.prohibit_unprivileged and not (
        token.service_identities or token.node_identities or token.templated_policies
    ):
        tables = txn.tables
        if not any(tables.acl_policies.get(row_id(link.id)) for link in policies) and not any(
            tables.acl_roles.get(row_id(link.id)) for link in roles
        ):
            raise RPCError("Token has no privileges")
    return replace(
        token,
        policies=None if token.policies is None else tuple(policies),
        roles=None if token.roles is None else tuple(roles),
    )


def _resolve_link_name(
    table: Table[ACLPolicy] | Table[ACLRole], link_id: str, old_name: str, kind: str, rules: TokenRules
) -> str:
    if not link_id:
        raise RPCError(f"Encountered a Token with {kind} linked by Name in the state store")
    row = table.get(row_id(link_id))
    if row is not None:
        return row.name
    if not rules.allow_missing_links:
        raise RPCError(f"No such {'policy' if kind == 'policies' else 'role'} with ID: {link_id}")
    return old_name


def _check_identities(
    owner: str, services: Iterable[ACLServiceIdentity] | None, nodes: Iterable[ACLNodeIdentity] | None
) -> None:
    error_prefix = f"Encountered a {owner} with an empty"
    for service in services or ():
        if not service.service_name:
            raise RPCError(f"{error_prefix} service identity name in the state store")
    for node in nodes or ():
        if not node.node_name:
            raise RPCError(f"{error_prefix} node identity name in the state store")
        if not node.datacenter:
            raise RPCError(f"{error_prefix} node identity datacenter in the state store")


def delete_token(txn: Txn, accessor_id: str) -> None:
    """Delete a token by its accessor ID, if it exists. Raises RPCError for the anonymous token."""
    token = txn.tables.acl_tokens.first("accessor", row_id(accessor_id))
    if token is not None:
        _remove_token(txn, token)


def delete_token_by_secret(txn: Txn, secret_id: str) -> None:
    """Delete a token by its secret, as the pre-1.4 API does."""
    token = txn.tables.acl_tokens.get(exact_key(secret_id))
    if token is not None:
        _remove_token(txn, token)


def _remove_token(txn: Txn, token: ACLToken) -> None:
    if token.accessor_id == ANONYMOUS_ID:
        raise RPCError("Deletion of the builtin anonymous token is not permitted")
    txn.delete(txn.tables.acl_tokens, exact_key(token.secret_id))
    txn.set_index(TOKENS)


def from_legacy_token(legacy_token: ACL) -> ACLToken:
    """Convert a pre-1.4 token to the current form."""
    token = convert_struct(legacy_token, ACLToken, secret_id=legacy_token.id, description=legacy_token.name)
    return replace(token, hash=token_hash(token))


def to_legacy_token(token: ACLToken) -> ACL:
    """Convert a token to the pre-1.4 form."""
    return convert_struct(token, ACL, id=token.secret_id, name=token.description)


def token_hash(token: ACLToken) -> bytes:
    """Return the hash that replication uses to detect a changed token."""
    parts = [token.description, token.type, token.rules, "local" if token.local else "global"]
    parts += [link.id for link in token.policies or ()]
    parts += [link.id for link in token.roles or ()]
    return _hash(parts + _identity_hash_parts(token))


def policy_hash(policy: ACLPolicy) -> bytes:
    """Return the hash that replication uses to detect a changed policy."""
    return _hash([policy.name, policy.description, policy.rules, *(policy.datacenters or ())])


def role_hash(role: ACLRole) -> bytes:
    """Return the hash that replication uses to detect a changed role."""
    links = [link.id for link in role.policies or ()]
    return _hash([role.name, role.description, *links, *_identity_hash_parts(role)])


def _identity_hash_parts(owner: ACLToken | ACLRole) -> list[str]:
    parts: list[str] = []
    for service in owner.service_identities or ():
        parts += [service.service_name, *(service.datacenters or ())]
    for node in owner.node_identities or ():
        parts += [node.node_name, node.datacenter]
    for templated_policy in owner.templated_policies or ():
        parts += [templated_policy.template_name, templated_policy.variable, *(templated_policy.datacenters or ())]
    return parts


def _hash(parts: list[str]) -> bytes:
    return hashlib.blake2b(b"".join(map(exact_key, parts)), digest_size=32).digest()


# --- policies and roles -----------------------------------------------------------------------------------------


def put_policy(txn: Txn, policy: ACLPolicy) -> None:
    """Insert or replace a policy. Raises RPCError."""
    if not policy.id:
        raise RPCError("Missing ACL Policy ID")
    if not policy.name:
        raise RPCError("Missing ACL Policy Name")
    existing = txn.tables.acl_policies.get(row_id(policy.id))
    if existing is not None and policy.id == MANAGEMENT_POLICY.id:
        if not matches_builtin_rules(policy.rules, MANAGEMENT_POLICY):
            raise RPCError(f"Changing the Rules for the builtin {MANAGEMENT_POLICY.name} policy is not permitted")
        if policy.datacenters:
            raise RPCError(f"Changing the Datacenters of the builtin {MANAGEMENT_POLICY.name} policy is not permitted")
    _reject_duplicate_name(txn.tables.acl_policies, policy, "policy")
    put_indexed(txn, txn.tables.acl_policies, row_id(policy.id), policy)
    txn.raise_index(POLICIES)


def _reject_duplicate_name(table: Table[ACLPolicy] | Table[ACLRole], row: ACLPolicy | ACLRole, kind: str) -> None:
    same_name_row = table.first("name", fold(row.name))
    if same_name_row is not None and same_name_row.id != row.id:
        raise RPCError(f"A {kind} with name {quote(row.name)} already exists")


def delete_policy(txn: Txn, policy_id: str) -> None:
    """Delete a policy, if it exists. Raises RPCError for the built-in policy."""
    if txn.tables.acl_policies.get(row_id(policy_id)) is None:
        return
    if policy_id == MANAGEMENT_POLICY.id:
        raise RPCError(f"Deletion of the builtin {MANAGEMENT_POLICY.name} policy is not permitted")
    txn.delete(txn.tables.acl_policies, row_id(policy_id))
    txn.set_index(POLICIES)


def put_role(txn: Txn, role: ACLRole, *, allow_missing_links: bool = False) -> None:
    """Insert or replace a role. Raises RPCError."""
    if not role.id:
        raise RPCError("Missing ACL Role ID")
    if not role.name:
        raise RPCError("Missing ACL Role Name")
    _reject_duplicate_name(txn.tables.acl_roles, role, "role")
    links = tuple(_role_link(txn, link, allow_missing_links) for link in role.policies or ())
    _check_identities("Role", role.service_identities, role.node_identities)
    put_indexed(txn, txn.tables.acl_roles, row_id(role.id), role, policies=None if role.policies is None else links)
    txn.raise_index(ROLES)


def _role_link(txn: Txn, link: ACLRolePolicyLink, allow_missing: bool) -> ACLRolePolicyLink:
    if not link.id:
        raise RPCError("Encountered a Role with policies linked by Name in the state store")
    policy = txn.tables.acl_policies.get(row_id(link.id))
    if policy is not None:
        return ACLRolePolicyLink(id=link.id, name=policy.name)
    if not allow_missing:
        raise RPCError(f"No such policy with ID: {link.id}")
    return link


def delete_role(txn: Txn, role_id: str) -> None:
    """Delete a role, if it exists."""
    delete_if_present(txn, txn.tables.acl_roles, row_id(role_id), ROLES)


# --- binding rules and auth methods -----------------------------------------------------------------------------


def put_binding_rule(txn: Txn, rule: ACLBindingRule) -> None:
    """Insert or replace a binding rule. Raises RPCError."""
    if not rule.id:
        raise RPCError("Missing ACL Binding Rule ID")
    if not rule.auth_method:
        raise RPCError("Missing ACL Binding Rule Auth Method")
    if txn.tables.acl_auth_methods.get(fold(rule.auth_method)) is None:
        raise RPCError("failed inserting acl binding rule: auth method not found")
    put_indexed(txn, txn.tables.acl_binding_rules, row_id(rule.id), rule)
    txn.raise_index(BINDING_RULES)


def delete_binding_rule(txn: Txn, rule_id: str) -> None:
    """Delete a binding rule, if it exists."""
    delete_if_present(txn, txn.tables.acl_binding_rules, row_id(rule_id), BINDING_RULES)


def put_auth_method(txn: Txn, method: ACLAuthMethod) -> None:
    """Insert or replace an auth method. Raises RPCError."""
    if not method.name:
        raise RPCError("Missing ACL Auth Method Name")
    if not method.type:
        raise RPCError("Missing ACL Auth Method Type")
    put_indexed(txn, txn.tables.acl_auth_methods, fold(method.name), method)
    txn.raise_index(AUTH_METHODS)


def delete_auth_method(txn: Txn, name: str) -> None:
    """Delete an auth method, if it exists, with its binding rules and the tokens that it issued."""
    method = txn.tables.acl_auth_methods.get(fold(name))
    if method is None:
        return
    for rule in txn.tables.acl_binding_rules.lookup("auth_method", fold(name)):
        delete_binding_rule(txn, rule.id)
    # Tokens of the other locality came from a method of the same name in another datacenter.
    for token in txn.tables.acl_tokens.lookup("auth_method", fold(name)):
        if token.local != (method.token_locality == "global"):  # noqa: S105  (not a password)
            _remove_token(txn, token)
    txn.delete(txn.tables.acl_auth_methods, fold(name))
    txn.set_index(AUTH_METHODS)
