"""Decides by a token's permissions whether a large HTTP body or RPC is decoded at all.

The names that a request is judged by are inside it, and decoding many small objects takes seconds. So a large request
is decoded only for a token that holds, on any name at all, one of the permissions that its method or route asks for.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cache

from pyconsul_agent.acl.access import Access
from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.rules import READ, WRITE

JSON_BYTES_FREE = 64 * 1024
JSON_VALUES_FREE = 1000
"""Of an HTTP body that is decoded for anybody."""
JSON_VALUES_READ = 4000
"""With a permission to read. One to write lifts the limit."""
CALL_BYTES_READ = 256 * 1024
"""The same for an RPC call; `Access.free_bytes` are decoded for anybody."""

_RULES = {
    "agent": "agents",
    "event": "events",
    "intention": "intentions",
    "key": "keys",
    "node": "nodes",
    "query": "queries",
    "service": "services",
    "session": "sessions",
}
_ANY_READ = tuple(f"{resource}:read" for resource in (*_RULES, "acl", "keyring", "operator"))


def json_values(body: bytes) -> int:
    """An upper bound of the values in a JSON text, without parsing it."""
    return 1 + body.count(b",") + body.count(b"[") + body.count(b"{")


def is_large_json(body: bytes) -> bool:
    """Whether the sender of a body must be judged before it is decoded."""
    return len(body) > JSON_VALUES_FREE and (len(body) > JSON_BYTES_FREE or json_values(body) > JSON_VALUES_FREE)


def may_send_json(access: Access, authorizer: Authorizer, body: bytes) -> bool:
    """Whether a large body is decoded for this caller."""
    is_moderate = len(body) <= CALL_BYTES_READ and json_values(body) <= JSON_VALUES_READ
    return _holds_any(authorizer, _permissions(access), reads_count=is_moderate)


def may_send_call(access: Access, authorizer: Authorizer, size: int) -> bool:
    """Whether a large call is decoded for this caller."""
    return _holds_any(authorizer, _permissions(access), reads_count=size <= CALL_BYTES_READ)


def _permissions(access: Access) -> Sequence[str]:
    return access.large_for or _named(f"{access.says} {access.judges_itself}")


@cache
def _named(declared: str) -> Sequence[str]:
    """The permissions to write that a declaration names, else those to read; without either, any to read."""
    return re.findall(r"[a-z]+:write", declared) or re.findall(r"[a-z]+:read", declared) or _ANY_READ


def _holds_any(authorizer: Authorizer, permissions: Sequence[str], *, reads_count: bool) -> bool:
    if authorizer.acl_write():
        return True  # it can give itself any permission
    for permission in permissions:
        resource, _, level = permission.partition(":")
        highest = getattr(authorizer, _RULES[resource]).highest if resource in _RULES else getattr(authorizer, resource)
        if highest >= WRITE if level == "write" else reads_count and highest >= READ:
            return True
    return False
