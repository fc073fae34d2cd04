"""`ResolvedToken`, a caller's ACL token with its authorizer, and the protocol of token resolvers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, NamedTuple, Protocol, TypeVar

from pyconsul_agent.acl.authorizer import MANAGE, Authorizer
from pyconsul_agent.errors import Forbidden, RPCError
from pyconsul_agent.record import Record

if TYPE_CHECKING:  # an agent without ACLs has no use for its module
    from pyconsul_agent.structs.acl import ACLPolicy, ACLRole, ACLToken

T = TypeVar("T")

ANONYMOUS = "anonymous"
"""The secret of requests that have none."""

ACLS_OFF = "ACL support disabled"
"""What servers say to questions about ACLs while theirs are off."""

ROOT_SECRETS = frozenset({"allow", "deny", "manage"})
"""Names of policies of before 1.4, which nobody may use as a secret."""


class Links(NamedTuple):
    """Roles and policies of a token that were fetched from other servers, by ID."""

    roles: Mapping[str, ACLRole]
    policies: Mapping[str, ACLPolicy]


class ResolvedToken(Record, eq=False):
    """What the caller may do. `token` is None while ACLs are off, and for secrets that only this agent knows."""

    authorizer: Authorizer
    token: ACLToken | None = None
    fetched: Links | None = None
    down_policy: str = ""
    """Set when nobody could be asked for the token, and this policy decides in its place."""
    alias: str = ""
    """What refusals call a caller without a token."""

    @property
    def accessor_id(self) -> str:
        """What logs may call the caller; empty without a token."""
        return "" if self.token is None else self.token.accessor_id

    @property
    def actor(self) -> str:
        """What the journal calls the caller; empty if that is not known."""
        return self.accessor_id or ("agent:token" if self.alias else "")

    @property
    def is_anonymous(self) -> bool:
        """Whether the caller has sent no secret."""
        return self.token is not None and self.token.secret_id == ANONYMOUS


UNRESTRICTED = ResolvedToken(MANAGE)
"""Everybody, while ACLs are off."""


Holds = Callable[[ResolvedToken], bool]
"""Whether a token, as it is by now, still has the right that a wait or a stream needs."""


class RightEnded(Forbidden):
    """A wait was ended because its token is gone or has other rights."""

    def __init__(self) -> None:
        super().__init__("Permission denied: the token has expired or changed")


class TokenResolver(Protocol):
    """Turns secrets into rights."""

    def at_once(self, secret: str) -> ResolvedToken | None:
        """What `resolve` gives, if nobody has to be asked for it. Raises RPCError."""

    async def resolve(self, secret: str) -> ResolvedToken:
        """Raises TokenNotFound, or RPCError when it cannot be known."""

    async def promptly(self, secret: str) -> ResolvedToken:
        """`resolve` for what must go on in an outage: servers that hang are waited for only if `down_policy` denies."""

    def while_holds(self, secret: str, holds: Holds, work: Awaitable[T]) -> Awaitable[T]:
        """The result of `work`, if the right holds when it is done. Raises RightEnded, and cancels it, when not."""

    def is_lasting(self, secret: str) -> bool:
        """Whether what a secret allows changes with the tables of this server only, not with time."""


class Unrestricted:
    """The resolver of an agent whose ACLs are off."""

    def at_once(self, secret: str) -> ResolvedToken | None:
        return UNRESTRICTED

    async def resolve(self, secret: str) -> ResolvedToken:
        return UNRESTRICTED

    promptly = resolve

    def while_holds(self, secret: str, holds: Holds, work: Awaitable[T]) -> Awaitable[T]:
        return work

    def is_lasting(self, secret: str) -> bool:
        return True


def effective_secret(secret: str) -> str:
    """The secret whose token counts. Raises RPCError for one that nobody may use."""
    if secret in ROOT_SECRETS:
        raise RPCError("Cannot resolve root ACL")
    return secret or ANONYMOUS
