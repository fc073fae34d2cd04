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
    """The down policy that applies instead of the token, if no server could be reached to resolve it."""
    alias: str = ""
    """The name that denial messages use for a caller without a token."""

    @property
    def accessor_id(self) -> str:
        """The caller's identifier for logs, or empty if there is no token."""
        return "" if self.token is None else self.token.accessor_id

    @property
    def actor(self) -> str:
        """The caller's name in the journal, or empty if it is unknown."""
        return self.accessor_id or ("agent:token" if self.alias else "")

    @property
    def is_anonymous(self) -> bool:
        """Whether the caller has sent no secret."""
        return self.token is not None and self.token.secret_id == ANONYMOUS


UNRESTRICTED = ResolvedToken(MANAGE)
"""The token of every caller while ACLs are disabled."""


Holds = Callable[[ResolvedToken], bool]
"""Whether a token, as it is by now, still has the right that a wait or a stream needs."""


class RightEnded(Forbidden):
    """A wait was ended because its token is gone or has other rights."""

    def __init__(self) -> None:
        super().__init__("Permission denied: the token has expired or changed")


class TokenResolver(Protocol):
    """Turns secrets into rights."""

    def at_once(self, secret: str) -> ResolvedToken | None:
        """Resolve a secret without contacting a server, or return None if that is not possible. Raises RPCError."""

    async def resolve(self, secret: str) -> ResolvedToken:
        """Resolve a secret. Raises TokenNotFound, or RPCError if the result cannot be determined."""

    async def promptly(self, secret: str) -> ResolvedToken:
        """`resolve` for what must go on in an outage: servers that hang are waited for only if `down_policy` denies."""

    def while_holds(self, secret: str, holds: Holds, work: Awaitable[T]) -> Awaitable[T]:
        """Return the result of `work`. If `holds` stops being true first, cancel it and raise RightEnded."""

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
    """Return the secret to resolve, which is the anonymous one if empty. Raises RPCError for a reserved secret."""
    if secret in ROOT_SECRETS:
        raise RPCError("Cannot resolve root ACL")
    return secret or ANONYMOUS
