"""Declarations of the ACL permissions that an RPC method or HTTP route requires, and their enforcement.

::

    ANYONE                                       the token is not checked
    VALID                                        a token that exists, or none
    needs("operator:read")                       a permission without a name
    needs("service:write", on="service.name")    the name is taken from the request
    needs(...).filtered(visible)                 the reply is also filtered by the caller's permissions
    VALID.viewing(visible)                       the endpoint reads a view that has only what the caller may read
    VALID.judged("service:write on the old name")        the endpoint checks this itself, after a lookup

`enforce` runs before the method, and `Access.filter` is applied to its reply.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import reduce
from typing import Any

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.denials import missing_permission
from pyconsul_agent.acl.rules import NAMED_RESOURCES, READ
from pyconsul_agent.errors import PermissionDenied, RPCError
from pyconsul_agent.primitives.record import Record, replace

Filter = Callable[[Any, Authorizer], tuple[Any, bool]]
"""A function that returns the visible part of a reply, and whether anything was removed."""

DENIED_MESSAGE = "Permission denied"
ANY_CALLER_CALL_BYTES_MAX = 4 * 1024
ALLOWED_RESOURCES = (
    "acl",
    "agent",
    "event",
    "intention",
    "key",
    "keyring",
    "mesh",
    "node",
    "operator",
    "peering",
    "query",
    "service",
    "session",
)
_RESOURCES_WITH_NAME = frozenset((*NAMED_RESOURCES, "intention"))


class Access(Record, eq=False):
    """The permissions that a method or route requires of its caller."""

    permission_text: str
    """The permission as described in Consul's documentation, for use in tests and reference tables."""
    uses_token: bool = True
    """Whether an unknown or expired token is refused."""
    allows: Callable[[Authorizer, Any], bool] | None = None
    """The predicate that authorizes a request. None means that any valid token is enough."""
    refusal: str = DENIED_MESSAGE
    """The error text for denied callers."""
    hides_denial: bool = False
    """Whether denied callers get an empty reply instead of an error."""
    filter: Filter | None = None
    """The filter that reduces the reply to what the caller may see."""
    endpoint_check: str = ""
    """The permissions that the endpoint checks itself, because it must look something up first."""
    uses_view: bool = False
    """Whether the endpoint reads the caller's view of the state."""
    large_request_access: tuple[str, ...] = ()
    """The permissions that allow a large request to be decoded, if they differ from the method's own.

    See `large_requests`.
    """
    free_bytes: int = ANY_CALLER_CALL_BYTES_MAX
    """The size up to which an RPC call is decoded for any caller."""

    @property
    def description(self) -> str:
        """A description of the required permissions."""
        return self.endpoint_check if self.allows is None and self.endpoint_check else self.permission_text

    def with_filter(self, reply_filter: Filter) -> Access:
        """Return a copy that filters the reply with `reply_filter`."""
        return replace(self, filter=reply_filter)

    def with_view(self, reply_filter: Filter | None = None) -> Access:
        """Return a copy whose endpoint reads only the state visible to the caller's token.

        `reply_filter` filters the reply.
        """
        return replace(self, uses_view=True, filter=reply_filter)

    def with_endpoint_check(self, description: str) -> Access:
        """Return a copy whose endpoint checks the further permissions described by `description`."""
        return replace(self, endpoint_check=description)

    def with_large_access(self, *permissions: str, free_bytes: int = ANY_CALLER_CALL_BYTES_MAX) -> Access:
        """Return a copy with different requirements for large requests."""
        return replace(self, large_request_access=permissions, free_bytes=free_bytes)

    def with_denial_text(self, text: str) -> Access:
        """Return a copy with a different error text for denied callers. It must start with DENIED_MESSAGE."""
        return replace(self, refusal=text)

    def with_empty_reply(self) -> Access:
        """Return a copy that gives denied callers an empty reply."""
        return replace(self, hides_denial=True)


ANYONE = Access("anyone", uses_token=False)
ANY_VALID_TOKEN = Access("any valid token")


def needs(permission: str, *, on: str = "") -> Access:
    """Require one permission, such as `service:write`. `on` is the name's path in the request, like `dir_ent.key`."""
    resource, _, level = permission.partition(":")
    if (resource in _RESOURCES_WITH_NAME) != bool(on):
        raise ValueError(f"{permission}: a name is {'missing' if resource in _RESOURCES_WITH_NAME else 'not allowed'}")
    question = getattr(Authorizer, f"{resource}_{level.replace('-', '_')}").__name__
    if not on:
        return Access(permission, allows=lambda authorizer, request: bool(getattr(authorizer, question)()))
    path = on.split(".")
    return Access(
        f"{permission} on {on}",
        allows=lambda authorizer, request: bool(getattr(authorizer, question)(reduce(getattr, path, request))),
    )


def needs_predicate(description: str, allows: Callable[[Authorizer, Any], bool]) -> Access:
    """Require a permission that is checked by a predicate, because it depends on more than one name in the request."""
    return Access(description, allows=allows)


TXN_WRITES = ("key:write", "node:write", "service:write")
TXN_READS = ("key:read", "node:read", "service:read")

SNAPSHOT_ACCESS = needs("acl:write")
"""The permission required to save or restore a snapshot, which contains every token."""


def is_allowed(access: Access, authorizer: Authorizer, request: Any) -> bool:
    """Return whether the method may run for this request."""
    return access.allows is None or access.allows(authorizer, request)


def enforce(access: Access, authorizer: Authorizer, request: Any) -> bool:
    """Return True to run the method, or False to send an empty reply. Raises PermissionDenied if access is denied."""
    if access.allows is None or access.allows(authorizer, request):
        return True
    if access.hides_denial:
        return False
    permission, name = missing_permission(access.allows, authorizer, request)
    raise PermissionDenied(access.refusal, lacks=permission, on=name)


def evaluate_permission(authorizer: Authorizer, resource: str, access: str, segment: str) -> bool:
    """Evaluate one permission for `/v1/internal/acl/authorize`. Raises RPCError for an invalid resource or level."""
    if resource not in ALLOWED_RESOURCES:
        raise RPCError(f'Invalid ACL resource requested: "{resource}"')
    if access == "read-prefix" and resource in ("key", "service", "intention"):
        return _can_read_prefix(authorizer, resource, segment)  # compat: Consul rejects this access level
    levels = ("read", "list", "write", "write-prefix") if resource == "key" else ("read", "write")
    if access not in levels:
        raise RPCError(f"Invalid access level for {resource} resource: {access}")
    question = getattr(authorizer, f"{resource}_{access.replace('-', '_')}")
    if resource not in _RESOURCES_WITH_NAME:
        return bool(question())
    return bool(question(segment.encode("utf-8", "surrogateescape") if resource == "key" else segment))


def _can_read_prefix(authorizer: Authorizer, resource: str, prefix: str) -> bool:
    """Return whether every name with this prefix may be read, whether it exists or not."""
    if resource == "key":
        return authorizer.keys.lowest_level_under(prefix.encode("utf-8", "surrogateescape")) >= READ
    rules = authorizer.services if resource == "service" else authorizer.intentions
    return rules.lowest_level_under(prefix) >= READ
