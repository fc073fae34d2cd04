"""Uses a token's permissions to decide whether to decode a large HTTP body or RPC at all.

The resource names needed to authorize a request are inside its body, but decoding many small objects can take seconds.
A large request is therefore decoded only if the token has one of the required permissions on at least one name.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cache

from pyconsul_agent.acl.access import Access
from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.rules import READ, WRITE

ANY_CALLER_JSON_BYTES_MAX = 64 * 1024
ANY_CALLER_JSON_VALUES_MAX = 1000
"""The size limits within which an HTTP body is decoded without checking the caller's permissions."""
READER_JSON_VALUES_MAX = 4000
"""The maximum number of JSON values for a caller with read permission. Callers with write permission have no limit."""
READER_CALL_BYTES_MAX = 256 * 1024
"""The size limit of an RPC for a caller with a read permission. `Access.free_bytes` are decoded for any caller."""

_RULES_BY_RESOURCE = {
    "agent": "agents",
    "event": "events",
    "intention": "intentions",
    "key": "keys",
    "node": "nodes",
    "query": "queries",
    "service": "services",
    "session": "sessions",
}
_READ_PERMISSIONS = tuple(f"{resource}:read" for resource in (*_RULES_BY_RESOURCE, "acl", "keyring", "operator"))


def estimate_json_values(body: bytes) -> int:
    """Return an upper bound on the number of values in a JSON text, without parsing it."""
    return 1 + body.count(b",") + body.count(b"[") + body.count(b"{")


def is_large_json(body: bytes) -> bool:
    """Return whether the sender must be authorized before this body is decoded."""
    return len(body) > ANY_CALLER_JSON_VALUES_MAX and (
        len(body) > ANY_CALLER_JSON_BYTES_MAX or estimate_json_values(body) > ANY_CALLER_JSON_VALUES_MAX
    )


def may_send_json(access: Access, authorizer: Authorizer, body: bytes) -> bool:
    """Return whether this large body may be decoded for the caller."""
    is_within_reader_limit = len(body) <= READER_CALL_BYTES_MAX and estimate_json_values(body) <= READER_JSON_VALUES_MAX
    return _has_any_permission(authorizer, _required_permissions(access), read_suffices=is_within_reader_limit)


def may_send_call(access: Access, authorizer: Authorizer, size: int) -> bool:
    """Return whether a large RPC of this size may be decoded for the caller."""
    return _has_any_permission(authorizer, _required_permissions(access), read_suffices=size <= READER_CALL_BYTES_MAX)


def _required_permissions(access: Access) -> Sequence[str]:
    return access.large_request_access or _parse_declared_permissions(
        f"{access.permission_text} {access.endpoint_check}"
    )


@cache
def _parse_declared_permissions(declaration: str) -> Sequence[str]:
    """Extract the write permissions from a declaration, or its read permissions if it has none.

    If it has neither, return all read permissions.
    """
    return re.findall(r"[a-z]+:write", declaration) or re.findall(r"[a-z]+:read", declaration) or _READ_PERMISSIONS


def _has_any_permission(authorizer: Authorizer, permissions: Sequence[str], *, read_suffices: bool) -> bool:
    if authorizer.acl_write():
        return True  # it can give itself any permission
    for permission in permissions:
        resource, _, level = permission.partition(":")
        if resource in _RULES_BY_RESOURCE:
            highest_level = getattr(authorizer, _RULES_BY_RESOURCE[resource]).highest
        else:
            highest_level = getattr(authorizer, resource)
        if highest_level >= WRITE if level == "write" else read_suffices and highest_level >= READ:
            return True
    return False
