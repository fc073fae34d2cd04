"""Defines `AccessControl`, which bundles a server's token resolver, endpoint guard and other ACL components."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol

from pyconsul_agent.acl.access import Access
from pyconsul_agent.acl.resolved import TokenResolver, UnrestrictedResolver
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.server.protocols import AdmitLargeRequest, Endpoint, EndpointGuard, unguarded_handler
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state.rights import PermissionBasis, empty_basis


class EndpointProvider(Protocol):
    """A group of related endpoints."""

    def endpoints(self) -> list[Endpoint]: ...


class Admit(Protocol):
    """The signature of `guard.Guard.admit`."""

    async def __call__(self, operation: str, access: Access, secret: str) -> None: ...


def keep_request_token(request: Any) -> Any:
    """Return the request unchanged. With ACLs disabled, there is no local token to strip."""
    return request


async def admit_all(operation: str, access: Access, secret: str) -> None:
    """Admit every caller. Used when ACLs are disabled."""


Duty = tuple[str, Callable[[], Coroutine[Any, Any, None]]]


class AccessControl(Record):
    """The access control hooks that a server's parts use. The defaults are for a server with ACLs disabled."""

    tokens: TokenResolver = UnrestrictedResolver()
    basis: Callable[[str], PermissionBasis] = empty_basis
    """Returns the state on which a secret's permissions depend."""
    guard: EndpointGuard = unguarded_handler
    strip_local_token: Callable[[Any], Any] = keep_request_token
    """Prepares a request for another datacenter."""
    admit: Admit = admit_all
    """Authorizes operations that bypass the dispatcher."""
    admit_large: AdmitLargeRequest | None = None
    """Authorizes callers before their large calls are decoded."""
    default_allow: bool = True
    """Whether connections are allowed between services that no intention matches."""
    families: Callable[[BlockingQueries], Sequence[EndpointProvider]] = lambda blocking: ()
    """Builds the ACL endpoint families."""
    establish: Sequence[Callable[[], Awaitable[None]]] = ()
    """The writes that a new leader makes before it serves reads."""
    duties: Sequence[Duty] = ()
    """The tasks that the leader runs continuously."""
    close: Callable[[], Awaitable[None]] | None = None
