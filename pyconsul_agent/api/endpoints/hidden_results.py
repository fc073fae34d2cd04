"""Warns when ACLs have removed items from a list, which would otherwise look as if they had been deleted."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from http import HTTPStatus
from typing import Any
from urllib.parse import unquote

from pyconsul_agent.api.calls import PARSE_ERRORS, Call
from pyconsul_agent.api.endpoints.command_calls import authorize
from pyconsul_agent.api.errors import RequestFailed
from pyconsul_agent.api.transport import Reply
lazy from pyconsul_agent.api.log import LOG

type Send = Callable[[Call[Any], str, float | None], Awaitable[Reply]]

PATHS_MAX = 1024
PROBE_TIMEOUT_S = 1.0
_SERVICE_LIST_PATHS = ("/v1/health/service/", "/v1/health/connect/", "/v1/health/checks/", "/v1/catalog/service/")
_RESOURCE_BY_PATH = {
    "/v1/catalog/services": "service",
    "/v1/catalog/nodes": "node",
    "/v1/agent/services": "service",
    "/v1/health/node/": "node",
    "/v1/health/state/": "node",
    "/v1/session/": "session",
    "/v1/connect/intentions": "intention",
}
"""The kind of ACL rule that filters the lists under each path."""


class HiddenResults:
    """Logs one warning for each path whose result is incomplete, and another if that result becomes empty."""

    def __init__(self) -> None:
        self._checked_paths: dict[str, tuple[bool, bool]] = {}
        """For each path, whether its last result was empty, and whether Consul reported hidden items."""

    async def check(self, send: Send, call: Call[Any], reply: Reply, found: object) -> None:
        """Warn if the token could not see all of `found`, the result of `call`."""
        if not isinstance(found, list | Mapping):
            return
        state = (not found, bool(reply.is_filtered))
        if self._checked_paths.get(call.path) == state:
            return
        if len(self._checked_paths) >= PATHS_MAX:
            self._checked_paths.clear()
        self._checked_paths[call.path] = state
        if reply.is_filtered:
            problem = "is incomplete: ACLs hide some items from the token"
        elif not found and await _lacks_permission(send, call):
            problem = "is empty, but ACLs may be hiding its items from the token"
        else:
            return
        LOG.warning("the result of %s %s", unquote(call.path), problem)


async def _lacks_permission(send: Send, call: Call[Any]) -> bool:
    """Ask the agent whether the token lacks a permission that the list needs.

    Consul reports hidden items only to requests with a token, and only since 1.11.
    """
    permissions = _required_permissions(unquote(call.path))
    if not permissions:
        return False
    query = replace(authorize(permissions), token=call.token).with_query({"dc": call.query.get("dc")})
    timeout_s = PROBE_TIMEOUT_S if call.timeout_s is None else min(PROBE_TIMEOUT_S, call.timeout_s)
    try:
        reply = await send(query, query.target(), timeout_s)
        return reply.status == HTTPStatus.OK and not all(row["Allow"] for row in reply.json())
    except (RequestFailed, *PARSE_ERRORS):  # the list itself was read, so the call must not fail
        return False


def _required_permissions(path: str) -> list[tuple[str, str, str]]:
    """Return the permissions needed to see any item of a list. A name with a NUL matches only prefix rules."""
    if path.startswith("/v1/kv/"):
        return [("key", path.removeprefix("/v1/kv/") + "\0", "read")]
    if path.startswith(_SERVICE_LIST_PATHS):
        return [("service", path.split("/", 4)[4], "read"), ("node", "\0", "read")]
    return [(resource, "\0", "read") for start, resource in _RESOURCE_BY_PATH.items() if path.startswith(start)]
