"""Asks the agent what the token may do. The responses reveal nothing about hidden data."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import batched

from pyconsul_agent.api.endpoints import command_calls
from pyconsul_agent.capabilities import parse_version
from pyconsul_agent.cli.http_api import API, APIError, decode_body, expect_ok
from pyconsul_agent.error_codes import ErrorCode, has_code
from pyconsul_agent.structs.acl_builtin import ANONYMOUS_ID

PERMISSION_QUERIES_MAX = 64
"""The maximum number of permission queries in one request."""
FIRST_VERSION_THAT_TELLS = (1, 11)


def check_permissions(api: API, permissions: Sequence[tuple[str, str, str]]) -> list[bool]:
    """Return whether the token has each (resource, name, access) permission. Raises APIError."""
    decisions: list[bool] = []
    for some_permissions in batched(permissions, PERMISSION_QUERIES_MAX, strict=False):
        replies = api.json(command_calls.authorize(some_permissions), absent=401)
        if replies is None:  # ACLs are disabled
            return [True] * len(permissions)
        decisions += (reply["Allow"] for reply in replies)
    return decisions


class AgentAuthorizer:
    """Stands in for an `Authorizer` by asking the agent, so that commands can run the servers' permission rules.

    It supports methods such as `service_write(name)` and `mesh_read()`, which raise APIError.
    """

    def __init__(self, api: API) -> None:
        self._api = api
        self._permission_cache: dict[tuple[str, str, str], bool] = {}

    def __getattr__(self, method: str) -> Callable[..., bool]:
        resource, _, access = method.partition("_")

        def ask(name: str = "") -> bool:
            question = (resource, name, access)
            if question not in self._permission_cache:
                self._permission_cache[question] = check_permissions(self._api, [question])[0]
            return self._permission_cache[question]

        return ask


def may_read_prefix(api: API, resource: str, prefix: str) -> bool | None:
    """Return whether the token may read every key, service or intention with a prefix, or None if the agent cannot say.

    Raises APIError.
    """
    try:
        return check_permissions(api, [(resource, prefix, "read-prefix")])[0]
    except APIError as error:
        if error.status not in (400, 500) or not has_code(error, ErrorCode.UNKNOWN_ACCESS_LEVEL):
            raise
        return None


def may_read_all(api: API, resource: str, prefix: str = "") -> bool:
    """Return whether the token can definitely read every key, service or intention with a prefix. Raises APIError."""
    if (is_allowed := may_read_prefix(api, resource, prefix)) is not None:
        return is_allowed
    # Consul can only confirm the stronger permission to write the whole prefix.
    if resource == "key":
        return check_permissions(api, [("key", prefix, "write-prefix")])[0]
    return all(check_permissions(api, [("intention", "*", "write"), (resource, "\0", "read")]))


def is_anonymous(api: API) -> bool:
    """Return whether requests have no token, not even the agent's default one. Raises APIError."""
    token = api.json(command_calls.own_token(), absent=403)
    return token is None or token["AccessorID"] == ANONYMOUS_ID


def is_told_of_hidden_rows(api: API) -> bool:
    """Return whether responses are known to say when ACLs have left rows out. Raises APIError.

    They say it since Consul 1.11, and never to the anonymous token. No permission is needed to find that out: the
    servers' entries in the catalog either are hidden with that notice, or show their versions.
    """
    reply = expect_ok(api.reply(command_calls.catalog_servers()))
    if reply.is_filtered:
        return True
    versions = [parse_version((row["ServiceMeta"] or {}).get("version", "")) for row in decode_body(reply.body) or ()]
    if not versions or not all(version and version >= FIRST_VERSION_THAT_TELLS for version in versions):
        return False
    # The local agent must pass the notice on. Only pyconsul is known to, by its answer to this query.
    return not is_anonymous(api) and may_read_prefix(api, "key", "") is not None
