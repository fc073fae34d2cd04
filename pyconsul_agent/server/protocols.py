"""The protocols through which endpoints and leader duties use the rest of a server."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol, TypeVar

from pyconsul_agent.acl.resolved import UNRESTRICTED
from pyconsul_agent.env.tls import AgentTLS
from pyconsul_agent.record import Record
from pyconsul_agent.runtime.rpc.requests import RPCService
from pyconsul_agent.structs.member import Member
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.structs.observations import Lifetime
from pyconsul_agent.structs.raft import Configuration

RequestT = TypeVar("RequestT")
ReplyT = TypeVar("ReplyT")
Read = Coroutine[Any, Any, ReplyT]
"""What a method gives that only hands on a coroutine: without a frame of its own, of which a blocked read has many."""


Run = Callable[[Any], Awaitable[Any]]
"""Answers a request."""


class Endpoint(Record):
    """A method as this server offers it. `run` is called after routing, with the request."""

    method: Method[Any, Any]
    run: Callable[..., Awaitable[Any]]
    judges: bool = False
    """Whether `run` is also told who asks (`ResolvedToken`): it must look something up before it can judge."""


class EndpointGuard(Protocol):
    """What stands between callers and endpoints."""

    def __call__(self, endpoint: Endpoint) -> Run:
        """The endpoint as the dispatcher may run it."""


AdmitLarge = Callable[[str, str, int], Awaitable[None]]
"""`server.acl.guard.Guard.admit_large`."""


def unguarded(endpoint: Endpoint) -> Run:
    """While ACLs are off, everybody may do everything."""
    return partial(endpoint.run, who=UNRESTRICTED) if endpoint.judges else endpoint.run


class Proposer(Protocol):
    """The replicated log, for those who write."""

    @property
    def is_leader(self) -> bool: ...

    async def apply(self, kind: int, body: bytes) -> Any:
        """Commit one FSM command (`kind` is its type byte) and return what the state machine answered.

        Raises RaftError when it was not, or may not have been, committed. An error that the state machine itself
        returned is returned as an exception *value*, because each endpoint words it in its own way.
        """

    async def barrier(self) -> None:
        """Return when everything committed before has been applied here. Raises RaftError."""


class Leadership(Protocol):
    """What this server knows of who leads."""

    @property
    def is_leader(self) -> bool: ...

    @property
    def leader_address(self) -> str:
        """`ip:port` of the raft leader, empty when there is none."""

    @property
    def last_contact_s(self) -> float | None:
        """Seconds since the leader was last heard; 0 on the leader, None if never."""

    async def verify(self) -> None:
        """Prove leadership by a quorum round. Raises NotLeader or another RaftError."""

    @property
    def lease_valid(self) -> bool:
        """Whether this server leads and may answer a default read now (promise P3)."""


class Membership(Protocol):
    """Changes of the raft configuration; only the leader's succeed."""

    def configuration(self) -> tuple[Configuration, int]:
        """The latest configuration and its index."""

    async def add_voter(self, id: str, address: str) -> None: ...
    async def add_nonvoter(self, id: str, address: str) -> None: ...
    async def move_servers(self, addresses: Mapping[str, str]) -> None:
        """Change the addresses of servers, by ID, all at once: some may have exchanged theirs."""

    async def remove_server(self, id: str) -> None: ...
    async def transfer_leadership(self, id: str = "") -> None: ...


Measure = Callable[[str, float], None]
"""Hears how many seconds something named took."""


def unmeasured(name: str, seconds: float) -> None:
    """For those whom nobody measures."""


class MemberView(Protocol):
    """The LAN pool, for reconciling."""

    def members(self) -> Sequence[Member]: ...


class Remote(Protocol):
    """Calls of our own, which are answered wherever the request and its method say."""

    async def __call__(self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Raises RPCError."""


class HTTPCall(Protocol):
    """A request to a server outside of the cluster. See `agent.outgoing.providers`."""

    async def __call__(
        self, method: str, url: str, headers: Sequence[tuple[str, str]], body: bytes, *, tls: AgentTLS, verify: bool
    ) -> tuple[int, bytes]:
        """Status and body. Raises NetError."""


class ServerEnrollment(Protocol):
    """What enrollment adds to a server."""

    def endpoints(self) -> list[Endpoint]:
        """Its methods."""

    def anonymous(self, others: RPCService) -> RPCService:
        """What answers callers without a certificate, in front of `others`."""

    def refuses(self, member: Member) -> bool:
        """Whether a member stays out of catalog and raft: it is being removed, or only claims to be a server."""

    def lifetimes(self) -> Iterable[Lifetime]:
        """Those of the credentials that it has issued."""

    async def save_before_restore(self) -> str:
        """Save an encrypted backup, and return its path. Raises OSError and ConsulError."""

    def server_names(self) -> Iterable[str]:
        """Return the names of the enrolled servers, except those that are being removed."""

    def is_founding(self) -> bool:
        """Return whether this server founds the cluster, and has not yet established it."""

    async def establish(self) -> None:
        """What a new leader writes before it answers."""

    async def lead(self) -> None:
        """The leader's duty, until cancelled."""
