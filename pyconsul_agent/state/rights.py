"""Finds the token, roles and policies that a blocking query must watch to detect permission changes."""

from __future__ import annotations

from typing import NamedTuple

from pyconsul_agent.state.keys import exact_key, row_id
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
lazy from pyconsul_agent.state.acl_reads import linked_index


class PermissionBasis(NamedTuple):
    """A token, its roles and their policies.

    `watch` covers their rows, and is None if the token is not stored on this server.
    """

    changed_at: int = 0
    """The index of the last change to the token, its roles or its policies, or 0 if unchanged since token creation."""
    watch: WatchSet | None = None


NO_BASIS = PermissionBasis()


def empty_basis(secret: str) -> PermissionBasis:
    """Return an empty `PermissionBasis`, for use while ACLs are disabled."""
    return NO_BASIS


def permission_basis(store: Store, secret_id: str) -> PermissionBasis:
    """Return the token, roles and policies that determine a secret's permissions."""
    tables = store.tables
    watch = WatchSet()
    token = tables.acl_tokens.get(exact_key(secret_id))
    if token is None:
        return NO_BASIS
    role_ids = [link.id for link in token.roles or ()]
    roles = [role for role_id in role_ids if (role := tables.acl_roles.get(row_id(role_id))) is not None]
    policy_ids = [link.id for link in token.policies or ()] + [
        link.id for role in roles for link in role.policies or ()
    ]
    watch.row(tables.acl_tokens.name, exact_key(secret_id))
    index = max(
        token.modify_index,
        linked_index(store, watch, tables.acl_roles, role_ids),
        linked_index(store, watch, tables.acl_policies, policy_ids),
    )
    return PermissionBasis(index if index > token.create_index else 0, watch)
