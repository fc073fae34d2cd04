"""The protocols through which endpoints and leader duties use the rest of a server."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from pyconsul_agent.acl.resolved import UNRESTRICTED
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.runtime.rpc.requests import RequestDispatcher
from pyconsul_agent.structs.member import Member
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.structs.observations import Lifetime, TokenDamage
from pyconsul_agent.structs.raft import Configuration
from pyconsul_agent.structs.slices import Steps
from pyconsul_agent.tls.contexts import AgentTLS
lazy from pyconsul_agent.structs.acl import ACLPolicy, ACLRole, ACLToken

type Read[ReplyT] = Coroutine[Any, Any, ReplyT]
"""The return type of a method that passes on a coroutine without awaiting it, which saves a frame per blocked read."""


RequestHandler = Callable[[Any], Awaitable[Any]]
"""A function that serves a request and returns the reply."""


class Endpoint(Record):
    """An RPC method and this server's handler for it. `run` is called with the request, after routing."""

    method: Method[Any, Any]
    run: Callable[..., Awaitable[Any]]
    needs_token: bool = False
    """Whether `run` also receives the caller's `ResolvedToken`, because it must look something up to authorize the
    call.
    """


class EndpointGuard(Protocol):
    """Wraps endpoints with the checks that run before a caller reaches them."""

    def __call__(self, endpoint: Endpoint) -> RequestHandler:
        """Return the guarded handler that the dispatcher runs for this endpoint."""


AdmitLargeRequest = Callable[[str, str, int], Awaitable[None]]
"""The signature of `server.acl.guard.Guard.admit_large`."""


def unguarded_handler(endpoint: Endpoint) -> RequestHandler:
    """Return the endpoint's handler without any authorization, for use when ACLs are disabled."""
    return partial(endpoint.run, caller=UNRESTRICTED) if endpoint.needs_token else endpoint.run


class Proposer(Protocol):
    """The interface through which writers append to the replicated log."""

    @property
    def is_leader(self) -> bool: ...

    async def apply(self, kind: int, body: bytes) -> Any:
        """Commit one FSM command (`kind` is its type byte), and return the state machine's result.

        Raises RaftError if the command was not, or may not have been, committed. An error from the state machine itself
        is returned as an exception *value*, because each endpoint words it differently.
        """

    async def barrier(self) -> None:
        """Wait until all previously committed entries have been applied on this server. Raises RaftError."""


class Readiness(Protocol):
    """What a server must know about itself before it serves a call."""

    def is_stray(self) -> bool:
        """Return whether this server may belong to another cluster. It then refuses calls that need the leader."""

    def is_readable(self) -> bool:
        """Return False while the state is that of a restore that may be undone. Not even stale reads see it (P4)."""

    def is_caught_up(self) -> bool:
        """Return False while the state lags, as during the replay after a start. Stale reads then go to the leader."""

    def is_transferring(self) -> bool:
        """Return whether leadership is being transferred. Writes wait in the meantime."""


class Leadership(Protocol):
    """This server's view of who the leader is."""

    @property
    def is_leader(self) -> bool: ...

    @property
    def leader_address(self) -> str:
        """The raft leader's `ip:port`, or an empty string if there is no leader."""

    @property
    def last_contact_s(self) -> float | None:
        """The seconds since the last contact with the leader: 0 on the leader, None if there was never any."""

    async def verify(self) -> None:
        """Prove leadership by a quorum round. Raises NotLeader or another RaftError."""

    @property
    def lease_valid(self) -> bool:
        """Whether this server is the leader and may serve a default read now (promise P3)."""


class Membership(Protocol):
    """Reads and changes the raft configuration. Changes succeed only on the leader."""

    def configuration(self) -> tuple[Configuration, int]:
        """Return the latest configuration and its index."""

    async def add_voter(self, id: str, address: str) -> None: ...
    async def add_nonvoter(self, id: str, address: str) -> None: ...
    async def move_servers(self, addresses: Mapping[str, str]) -> None:
        """Change the addresses of servers, keyed by ID, in one step, because some may have swapped addresses."""

    async def remove_server(self, id: str) -> None: ...
    async def transfer_leadership(self, id: str = "") -> None: ...


Measure = Callable[[str, float], None]
"""A callback that receives the name of an operation and its duration in seconds."""


def discard_measurement(name: str, seconds: float) -> None:
    """Discard a measurement. This is the `Measure` to use when no metrics are collected."""


class MemberView(Protocol):
    """The view of the LAN pool that reconciliation uses."""

    def members(self) -> Sequence[Member]: ...


class RemoteCaller(Protocol):
    """Makes this server's own RPCs, which are routed according to the request and its method."""

    async def __call__[RequestT, ReplyT](self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Make the call, and return its reply. Raises RPCError."""


class HTTPCall(Protocol):
    """Sends an HTTP request to a server outside the cluster. See `agent.outgoing.providers`."""

    async def __call__(
        self, method: str, url: str, headers: Sequence[tuple[str, str]], body: bytes, *, tls: AgentTLS, verify: bool
    ) -> tuple[int, bytes]:
        """Send the request, and return the response's status and body. Raises NetError."""


type ACLRow = ACLToken | ACLPolicy | ACLRole
type ACLWriteCheck = Callable[[ACLRow, ACLRow | None], None]
"""Raises RPCError unless a stored row may be replaced by the second one, or without that, be deleted."""


class EnrollmentTokenGuard(Protocol):
    """The interface through which a server protects enrollment's ACL tokens."""

    def check_write(self, stored: ACLRow, edited: ACLRow | None) -> None:
        """Raise RPCError if replacing or deleting this row would break one of the tokens."""

    def find_damage(self) -> Steps[TokenDamage]:
        """Return what the stored tokens lack."""


class ServerEnrollment(Protocol):
    """The interface through which a server uses enrollment."""

    @property
    def token_guard(self) -> EnrollmentTokenGuard:
        """The guard of enrollment's ACL tokens."""

    def endpoints(self) -> list[Endpoint]:
        """Return the RPC endpoints for enrollment."""

    def anonymous(self, fallback_dispatcher: RequestDispatcher) -> RequestDispatcher:
        """Return the service for callers without a certificate, which falls back to `fallback_dispatcher`."""

    def refuses(self, member: Member) -> bool:
        """Return whether to keep a member out of the catalog and raft: it is being removed, or poses as a server."""

    def lifetimes(self) -> Iterable[Lifetime]:
        """Return the lifetimes of the credentials that enrollment has issued."""

    async def save_before_restore(self) -> str:
        """Save an encrypted backup, and return its path. Raises OSError and ConsulError."""

    def server_names(self) -> Iterable[str]:
        """Return the names of the enrolled servers, except those that are being removed."""

    def is_founding(self) -> bool:
        """Return whether this server is creating the cluster and has not yet established it."""

    async def establish(self) -> None:
        """Commit the enrollment data that a new leader needs before it serves requests."""

    async def lead(self) -> None:
        """Run the leader's enrollment duty until cancelled."""
