"""Reads a cluster's settings, and what the token may do with them. All functions raise APIError."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pyconsul_agent.api.endpoints import command_calls
from pyconsul_agent.api.endpoints.acl import ACL
from pyconsul_agent.api.endpoints.kv_calls import read_key, read_names, read_tree
from pyconsul_agent.api.endpoints.mesh import ConfigEntries
from pyconsul_agent.cli.commands.config_entries import KINDS
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.cli.rights import check_permissions, may_read_all
from pyconsul_agent.cli.settings.paths import name_problem
from pyconsul_agent.cli.settings.scope import Scope
from pyconsul_agent.error_codes import ErrorCode, has_code
from pyconsul_agent.structs.acl_builtin import RESERVED_ID_PREFIX
from pyconsul_agent.structs.config_kinds import Rights, permissions_for_kind
from pyconsul_agent.wire import runtime_keys

Document = dict[str, Any]

BUILTIN_ID_PREFIXES = (RESERVED_ID_PREFIX, "7079636f-6e73-456c-8000-")
"""The ID prefixes of the built-in policies, both Consul's and those created by enrollment."""
SEPARATE_READS_MAX = 256
"""The maximum number of names in one directory to read separately. Above this, one read of the directory is faster."""


def read_keys(api: API, roots: Sequence[str], scope: Scope) -> dict[str, Document]:
    """Return the keys with these names and under these prefixes, except those that `scope` excludes.

    A prefix is empty or ends with a slash.
    """
    pairs_by_key: dict[str, Document] = {}
    for root in roots:
        is_prefix = root.endswith("/") or not root
        if is_prefix and scope.has_exclusion_under(root):
            names = [name for name in key_names(api, root) if name != root and not scope.excludes(name)]
            if len(names) <= SEPARATE_READS_MAX and not any(name_problem(name.removesuffix("/")) for name in names):
                pairs_by_key |= read_keys(api, names, scope)
                continue
        read = call(read_tree, root, {}) if is_prefix else call(read_key, root, {})
        pairs_by_key |= {
            pair["Key"]: pair for pair in api.json(read, absent=404) or () if not scope.excludes(pair["Key"])
        }
    return pairs_by_key


def key_names(api: API, prefix: str) -> list[str]:
    """Return the names of the keys and directories directly under a prefix."""
    return api.json(call(read_names, prefix, "/", {}), absent=404) or []


def runtime_state_reason(pair: Document, keys_with_expiry: set[str]) -> str | None:
    """Return why a stored key is runtime state, or None if it is a setting."""
    key = pair["Key"]
    return runtime_keys.runtime_state_reason(
        key, pair["Flags"], is_held=bool(pair.get("Session")), expires=key in keys_with_expiry
    )


def read_entries(api: API) -> list[Document]:
    """Return the config entries that the token may read."""
    entries: list[Document] = []
    for kind in KINDS:
        try:
            entries += (
                {"Kind": kind, "Name": kind, **entry} for entry in api.json(call(ConfigEntries.all, kind)) or ()
            )
        except APIError as error:
            if not has_code(error, ErrorCode.UNKNOWN_ENTRY_KIND):  # versions without this kind return this error
                raise
    return entries


def may_read_all_entries(api: API, kind: str) -> bool:
    """Return whether the token may read every config entry of a kind."""
    permissions = permissions_for_kind(kind)
    if permissions is Rights.PUBLIC:
        return True
    if permissions is Rights.OF_INTENTIONS:
        return may_read_all(api, "intention")
    if permissions in (Rights.OF_SERVICE, Rights.OF_GATEWAY):
        return may_read_all(api, "service")
    return check_permissions(api, [("mesh", "", "read")])[0]


def read_policies(api: API, scope: Scope) -> list[Document] | None:
    """Return all policies, or None if ACLs are disabled. Only those that `scope` owns have their rules."""
    stubs = api.json(call(ACL.policies), absent=401)
    if stubs is None:
        return None
    return [
        api.json(command_calls.acl_object("GET", "policy", stub["ID"])) if scope.owns_policy(stub["Name"]) else stub
        for stub in stubs
    ]


def read_roles(api: API) -> list[Document]:
    """Return all roles."""
    return api.json(call(ACL.roles)) or []


def is_builtin(policy: Document) -> bool:
    """Return whether a policy is built in, and therefore maintained by the servers."""
    return str(policy["ID"]).startswith(BUILTIN_ID_PREFIXES)
