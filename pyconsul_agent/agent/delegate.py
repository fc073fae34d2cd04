"""`Delegate`, the protocol by which the agent and its interfaces reach the cluster, in server or client mode."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from typing import Protocol

from pyconsul_agent.acl.resolved import TokenResolver
from pyconsul_agent.structs.coordinate import VivaldiCoordinate
from pyconsul_agent.structs.diagnosis import Diagnosis
from pyconsul_agent.structs.member import Member
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.structs.requests import SnapshotRequest, TransferLeaderRequest
from pyconsul_agent.structs.snapshot import Archive, SnapshotAnswer
from pyconsul_agent.structs.subscribe import SubscribeRequest


class RPCCaller(Protocol):
    """Makes RPC calls: directly to the local dispatcher on a server, and through the router on a client."""

    async def call[RequestT, ReplyT](self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Call `method`. Raises RPCError with Consul's error text, wrapped as Consul wraps it."""


class Subscriber(Protocol):
    """Subscribes to event streams from the servers. Implemented by client agents."""

    def subscribe(self, request: SubscribeRequest) -> AsyncGenerator[bytes]:
        """Yield encoded events for as long as a server sends them.

        Raises NotOffered if no server supports subscriptions, or GRPCError with the status that ended the stream.
        """

    async def call_for_subscription[RequestT, ReplyT](
        self, method: Method[RequestT, ReplyT], request: RequestT
    ) -> None:
        """Make a call that completes a subscription. Like that, it does not count against the agent's rate limit."""


class Snapshotter(Protocol):
    """Saves and restores the state of the cluster."""

    async def snapshot(self, request: SnapshotRequest, archive: Archive) -> SnapshotAnswer:
        """Save or restore a snapshot. `archive` is read only for a restore. Raises ConsulError with Consul's text."""


class Delegate(RPCCaller, Snapshotter, Protocol):
    """A server node or a client node."""

    @property
    def is_server(self) -> bool: ...

    @property
    def tokens(self) -> TokenResolver:
        """The resolver that maps secrets to identities, for requests that this agent authorizes itself."""

    def local_leader_address(self) -> str | None:
        """Return what `Status.Leader` would return now, or None if that takes a call."""

    def lan_members(self) -> Sequence[Member]:
        """Return all known members of the LAN pool, including this node and those that have left or failed."""

    def wan_members(self) -> Sequence[Member]:
        """Return the members of the WAN pool, which is empty on a client."""

    def local_member(self) -> Member: ...

    @property
    def gossip_encrypted(self) -> bool:
        """Whether the LAN pool has encryption keys, even if they come only from its keyring file."""

    @property
    def name_taken_by(self) -> str | None:
        """The `address:port` of another LAN member with this node's name, or None if the last join found none."""

    async def wait_for_duplicate_id(self) -> str:
        """Wait until another live LAN member is proven to own this node's ID, and return its name and address."""

    @property
    def is_seeking_servers(self) -> bool:
        """Whether this agent knew servers before its restart, and rejoins them automatically."""

    def lan_coordinate(self) -> VivaldiCoordinate: ...

    async def join_lan(self, addresses: Sequence[str]) -> int:
        """Join the LAN pool and return how many addresses responded. Raises NetError with serf's text if none did."""

    async def join_wan(self, addresses: Sequence[str]) -> int: ...

    async def force_leave(self, node: str, *, prune: bool = False, wan: bool = False) -> None:
        """Mark a failed member as left.

        If `wan` is set, only the WAN pool is affected. Raises RPCError for an unknown name.
        """

    async def transfer_leader(self, request: TransferLeaderRequest) -> None:
        """Ask the leader to transfer leadership to another server. Raises RPCError."""

    async def call_peering[RequestT, ReplyT](self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Call a peering method. This is separate from `call` because Consul servers offer these only over gRPC."""

    async def leave(self) -> None:
        """Leave gracefully. Return when the cluster has removed this agent or the timeout has expired."""

    async def user_event(self, name: str, payload: bytes, *, coalesce: bool) -> None:
        """Broadcast a serf user event on the LAN pool."""

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        """Return the cluster statistics that `consul info` prints, as section -> key -> text."""

    def read_gauges(self) -> Iterable[tuple[str, float, Mapping[str, str]]]:
        """Return gauges as (name, value, labels). Called once per metrics interval."""

    async def read_health_gauges(self) -> Sequence[tuple[str, float, Mapping[str, str]]]:
        """Return the gauges of services and problems, which are computed in slices. Only servers have them."""

    def diagnosis(self, *, brief: bool = False) -> Diagnosis:
        """Explain why there is no leader, using local knowledge only.

        If `brief` is set, omit the report on data divergence between servers.
        """

    async def shutdown(self) -> None:
        """Stop without leaving the cluster."""
