"""`AccessControl`: a server's token resolver, its guard of endpoints, and the parts that exist only with ACLs on."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol

from pyconsul_agent.acl.access import Access
from pyconsul_agent.acl.resolved import TokenResolver, Unrestricted
from pyconsul_agent.record import Record
from pyconsul_agent.server.blocking import Blocking
from pyconsul_agent.server.protocols import AdmitLarge, Endpoint, EndpointGuard, unguarded
from pyconsul_agent.state.rights import RightsBasis, no_basis


class Family(Protocol):
    """Endpoints that belong together."""

    def endpoints(self) -> list[Endpoint]: ...


class Admit(Protocol):
    """`guard.Guard.admit`."""

    async def __call__(self, what: str, access: Access, secret: str) -> None: ...


def unchanged(request: Any) -> Any:
    """While ACLs are off, a request goes to other datacenters as it is."""
    return request


async def everybody(what: str, access: Access, secret: str) -> None:
    """While ACLs are off."""


Duty = tuple[str, Callable[[], Coroutine[Any, Any, None]]]


class AccessControl(Record):
    """As the parts of a server want it. The defaults are those of a server whose ACLs are off."""

    tokens: TokenResolver = Unrestricted()
    basis: Callable[[str], RightsBasis] = no_basis
    """What the rights of a secret follow from."""
    guard: EndpointGuard = unguarded
    strip_local_token: Callable[[Any], Any] = unchanged
    """What a request becomes that goes to another datacenter."""
    admit: Admit = everybody
    """Judges callers of what does not go through the dispatcher."""
    admit_large: AdmitLarge | None = None
    """Judges callers before their large calls are decoded."""
    default_allow: bool = True
    """What holds between services that no intention names."""
    families: Callable[[Blocking], Sequence[Family]] = lambda blocking: ()
    """The methods of ACLs."""
    establish: Sequence[Callable[[], Awaitable[None]]] = ()
    """What a new leader writes before it answers reads."""
    duties: Sequence[Duty] = ()
    """What it does all the time."""
    close: Callable[[], Awaitable[None]] | None = None
