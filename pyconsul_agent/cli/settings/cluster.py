"""Reads a cluster's settings, and what the token may do with them. All functions raise APIError."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pyconsul_agent.api import command_calls
from pyconsul_agent.api.acl import ACL
from pyconsul_agent.api.holds import LOCK_FLAGS
from pyconsul_agent.api.kv_calls import read_key, read_tree
from pyconsul_agent.api.mesh import ConfigEntries
from pyconsul_agent.api.semaphores import SEMAPHORE_FLAGS
from pyconsul_agent.cli.commands.config_entries import KINDS
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.cli.rights import allowed, may_read_all
from pyconsul_agent.structs.acl_builtin import RESERVED_IDS
from pyconsul_agent.structs.health import EXTERNAL_CHECKS

Document = dict[str, Any]

AGENT_PREFIXES = (EXTERNAL_CHECKS.decode(), "_rexec/")
BUILTIN_IDS = (RESERVED_IDS, "7079636f-6e73-456c-8000-")
"""The ID prefixes of the built-in policies, both Consul's and those created by enrollment."""
SEPARATE_READS_MAX = 32
"""The maximum number of top-level names to read separately. Above this, a single read of all keys is faster."""


def read_keys(api: API, roots: Sequence[str]) -> dict[str, Document]:
    """Return the keys with these names, and under these prefixes. A prefix is empty or ends with a slash."""
    found: dict[str, Document] = {}
    for root in roots if len(roots) <= SEPARATE_READS_MAX else [""]:
        read = call(read_tree, root, {}) if root.endswith("/") or not root else call(read_key, root, {})
        found |= {pair["Key"]: pair for pair in api.json(read, absent=404) or ()}
    return found


def expiring_keys(api: API) -> set[str]:
    """Return the names of the keys that expire.

    The result is empty if the agent or the leader does not support expiry.
    """
    try:
        return {each["Key"] for each in api.json(command_calls.key_expiries())}
    except APIError as error:
        if error.status in (404, 501):
            return set()
        raise


def runtime_use(pair: Document, expiring: set[str]) -> str:
    """Return the reason that a key is treated as runtime state rather than a setting, or "" if it is a setting."""
    if pair.get("Session") or pair["Flags"] in (LOCK_FLAGS, SEMAPHORE_FLAGS):
        return "the key is a lock"
    if pair["Key"] in expiring:
        return "the key has an expiry"
    if pair["Key"].startswith(AGENT_PREFIXES):
        return "the key is managed by agents"
    return ""


def read_entries(api: API) -> list[Document]:
    """Return the config entries that the token may read."""
    found: list[Document] = []
    for kind in KINDS:
        try:
            found += ({"Kind": kind, "Name": kind, **entry} for entry in api.json(call(ConfigEntries.all, kind)) or ())
        except APIError as error:
            if "invalid config entry kind" not in str(error):  # versions without this kind return this error
                raise
    return found


def sees_all_entries(api: API, kind: str) -> bool:
    """Return whether the token may read every config entry of a kind."""
    if kind in ("mesh", "proxy-defaults"):
        return True
    if kind == "service-intentions":
        return may_read_all(api, "intention")
    if kind.startswith("service-") or kind.endswith("-gateway"):
        return may_read_all(api, "service")
    return allowed(api, [("mesh", "", "read")])[0]


def read_policies(api: API) -> list[Document] | None:
    """Return all policies with their rules, or None if ACLs are disabled."""
    stubs = api.json(call(ACL.policies), absent=401)
    if stubs is None:
        return None
    return [api.json(command_calls.acl_object("GET", "policy", stub["ID"])) for stub in stubs]


def read_roles(api: API) -> list[Document]:
    """Return all roles."""
    return api.json(call(ACL.roles)) or []


def is_builtin(policy: Document) -> bool:
    """Return whether a policy is built in, and therefore maintained by the servers."""
    return str(policy["ID"]).startswith(BUILTIN_IDS)
