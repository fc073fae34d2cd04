"""Reads ACL tokens, policies, roles, binding rules and auth methods.

Links show the current name of their target, and links to deleted targets are omitted. The index of a result is the
index of its table or of a linked row, whichever is higher.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.acl import AUTH_METHODS, BINDING_RULES, BOOTSTRAP_INDEX, POLICIES, ROLES, TOKENS
from pyconsul_agent.state.keys import exact_key, row_id, uuid_key
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import Table, fold
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.acl import (
    ACLAuthMethod,
    ACLBindingRule,
    ACLPolicy,
    ACLRole,
    ACLRolePolicyLink,
    ACLToken,
    ACLTokenPolicyLink,
    ACLTokenRoleLink,
)


def token_by_secret(store: Store, watch: WatchSet, secret_id: str) -> tuple[int, ACLToken | None]:
    """Look up a token by its secret."""
    return _token_result(store, watch, store.tables.acl_tokens.get(exact_key(secret_id)))


def token_by_accessor(store: Store, watch: WatchSet, accessor_id: str) -> tuple[int, ACLToken | None]:
    """Look up a token by its accessor ID. Raises RPCError if the ID is not a UUID."""
    return _token_result(store, watch, store.tables.acl_tokens.first("accessor", _parse_uuid(accessor_id, "token")))


def tokens(store: Store, watch: WatchSet, predicate: Callable[[ACLToken], bool]) -> tuple[int, list[ACLToken]]:
    """List the tokens that `predicate` accepts. compat: they are sorted by secret."""
    rows = sorted(filter(predicate, store.tables.acl_tokens.rows.values()), key=lambda row: row.secret_id)
    watch.table(TOKENS)
    return _tokens_index(store, watch, rows), [with_link_names(store, row) for row in rows]


def policy(store: Store, watch: WatchSet, policy_id: str) -> tuple[int, ACLPolicy | None]:
    """Look up a policy by ID. Raises RPCError if the ID is not a UUID."""
    watch.table(POLICIES)
    return store.index(POLICIES), store.tables.acl_policies.get(_parse_uuid(policy_id, "policy"))


def policy_by_name(store: Store, watch: WatchSet, name: str) -> tuple[int, ACLPolicy | None]:
    """Look up a policy by name."""
    watch.table(POLICIES)
    return store.index(POLICIES), store.tables.acl_policies.first("name", fold(name))


def policies(store: Store, watch: WatchSet, ids: Iterable[str] | None = None) -> tuple[int, list[ACLPolicy]]:
    """List all policies, or the existing ones among `ids`."""
    watch.table(POLICIES)
    return store.index(POLICIES), _rows(store.tables.acl_policies, ids)


def role(store: Store, watch: WatchSet, role_id: str) -> tuple[int, ACLRole | None]:
    """Look up a role by ID. Raises RPCError if the ID is not a UUID."""
    return _role_result(store, watch, store.tables.acl_roles.get(_parse_uuid(role_id, "role")))


def role_by_name(store: Store, watch: WatchSet, name: str) -> tuple[int, ACLRole | None]:
    """Look up a role by name."""
    return _role_result(store, watch, store.tables.acl_roles.first("name", fold(name)))


def roles(store: Store, watch: WatchSet, ids: Iterable[str] | None = None) -> tuple[int, list[ACLRole]]:
    """List all roles, or the existing ones among `ids`."""
    rows = _rows(store.tables.acl_roles, ids)
    return _roles_index(store, watch, rows), [role_with_names(store, row) for row in rows]


def binding_rule(store: Store, watch: WatchSet, rule_id: str) -> tuple[int, ACLBindingRule | None]:
    """Look up a binding rule by ID. Raises RPCError if the ID is not a UUID."""
    watch.table(BINDING_RULES)
    return store.index(BINDING_RULES), store.tables.acl_binding_rules.get(_parse_uuid(rule_id, "binding rule"))


def binding_rules(store: Store, watch: WatchSet, method: str = "") -> tuple[int, list[ACLBindingRule]]:
    """List all binding rules, or those of one auth method."""
    watch.table(BINDING_RULES)
    table = store.tables.acl_binding_rules
    return store.index(BINDING_RULES), table.lookup("auth_method", fold(method)) if method else table.scan()


def auth_method(store: Store, watch: WatchSet, name: str) -> tuple[int, ACLAuthMethod | None]:
    """Look up an auth method by name."""
    watch.table(AUTH_METHODS)
    return store.index(AUTH_METHODS), store.tables.acl_auth_methods.get(fold(name))


def auth_methods(store: Store, watch: WatchSet) -> tuple[int, list[ACLAuthMethod]]:
    """List all auth methods."""
    watch.table(AUTH_METHODS)
    return store.index(AUTH_METHODS), store.tables.acl_auth_methods.scan()


def bootstrap_index(store: Store) -> int:
    """Return the index of the last bootstrap, or 0 if there was none."""
    return store.index(BOOTSTRAP_INDEX)


def _rows[RowT: (ACLPolicy, ACLRole)](table: Table[RowT], ids: Iterable[str] | None) -> list[RowT]:
    if ids is None:
        return sorted(table.rows.values(), key=lambda row: fold(row.name))
    return [row for link_id in dict.fromkeys(ids) if (row := table.get(row_id(link_id))) is not None]


def _parse_uuid(text: str, kind: str) -> bytes:
    try:
        return uuid_key(text)
    except ValueError as error:
        raise RPCError(f"failed acl {kind} lookup: index error: {error}") from None


# --- links ------------------------------------------------------------------------------------------------------


def linked_index[RowT: (ACLPolicy, ACLRole)](
    store: Store, watch: WatchSet, table: Table[RowT], ids: Iterable[str]
) -> int:
    """Return the highest index of these policies or roles, using the table's index for a missing one."""
    index = 0
    for key in map(row_id, set(ids)):
        watch.row(table.name, key)
        row = table.get(key)
        index = max(index, store.index(table.name) if row is None else row.modify_index)
    return index


def _tokens_index(store: Store, watch: WatchSet, rows: Sequence[ACLToken]) -> int:
    return max(
        store.index(TOKENS),
        linked_index(store, watch, store.tables.acl_policies, (link.id for row in rows for link in row.policies or ())),
        linked_index(store, watch, store.tables.acl_roles, (link.id for row in rows for link in row.roles or ())),
    )


def _roles_index(store: Store, watch: WatchSet, rows: Sequence[ACLRole]) -> int:
    watch.table(ROLES)
    policy_ids = (link.id for row in rows for link in row.policies or ())
    return max(store.index(ROLES), linked_index(store, watch, store.tables.acl_policies, policy_ids))


def _token_result(store: Store, watch: WatchSet, row: ACLToken | None) -> tuple[int, ACLToken | None]:
    if row is None:
        watch.table(TOKENS)
        return store.index(TOKENS), None
    watch.row(TOKENS, exact_key(row.secret_id))
    return _tokens_index(store, watch, [row]), with_link_names(store, row)


def with_link_names(store: Store, token: ACLToken) -> ACLToken:
    """Return the token with the current names of its linked policies and roles."""
    if not token.policies and not token.roles:
        return token
    tables = store.tables
    policies = _refresh_links(tables.acl_policies, token.policies)
    roles = _refresh_links(tables.acl_roles, token.roles)
    if policies is token.policies and roles is token.roles:
        return token
    return replace(token, policies=policies, roles=roles)


def _role_result(store: Store, watch: WatchSet, row: ACLRole | None) -> tuple[int, ACLRole | None]:
    return _roles_index(store, watch, [row] if row else []), row and role_with_names(store, row)


def role_with_names(store: Store, role: ACLRole) -> ACLRole:
    """Return the role with the current names of its policies."""
    policies = _refresh_links(store.tables.acl_policies, role.policies)
    return role if policies is role.policies else replace(role, policies=policies)


def _refresh_links[LinkT: (ACLTokenPolicyLink, ACLTokenRoleLink, ACLRolePolicyLink)](
    table: Table[ACLPolicy] | Table[ACLRole], links: tuple[LinkT, ...] | None
) -> tuple[LinkT, ...] | None:
    """Return the links with current names and without deleted targets, or the same object if nothing changed."""
    fresh_links: list[LinkT] = []
    for link in links or ():
        row = table.get(row_id(link.id))
        if row is not None:
            fresh_links.append(link if link.name == row.name else type(link)(id=link.id, name=row.name))
    return links if tuple(fresh_links) == (links or ()) else tuple(fresh_links)
