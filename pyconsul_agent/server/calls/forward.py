"""Forwards RPCs to the server that can serve them: the leader, or a server in another datacenter.

Bodies are passed on unchanged, so fields that this server does not know still reach a newer server. Servers are found
through `ServerLookup`, which is fed by gossip.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence, Sized
from contextlib import suppress
from typing import Protocol

from pyconsul_agent.aio.senders import end_hold
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.errors import NoLeader, NoPathToDatacenter, RPCError
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.runtime.rpc.shared_dials import HEAD_START_S
from pyconsul_agent.server.protocols import Leadership
from pyconsul_agent.structs.methods import METHODS
from pyconsul_agent.wire import netrpc

SHAREABLE_METHODS = frozenset(name for name, method in METHODS.items() if method.is_shared)


class ServerLookup(Protocol):
    """The servers that gossip knows."""

    def server_at(self, raft_address: str) -> ServerAddress | None:
        """Return the server in this datacenter whose raft address is `ip:port`, or None if it is unknown.

        Also returns None for this server, because forwarding to itself would loop forever.
        """

    def has_datacenter(self, datacenter: str) -> bool:
        """Return whether any server in the datacenter is known, reachable or not."""

    def servers_in(self, datacenter: str) -> Sized:
        """Return the servers in another datacenter that have not left."""

    def routes(self, datacenter: str) -> Sequence[ServerAddress]:
        """Return the servers that can be called in the datacenter, in the order to try them."""

    def failed(self, server: ServerAddress) -> None:
        """Record that a call to the server failed, so that the next call goes to another one."""


Reach = Callable[[Sequence[ServerAddress]], Awaitable[ServerAddress]]
"""The `reach` method of a connection pool."""


async def reach_datacenter(servers: ServerLookup, datacenter: str, reach: Reach) -> ServerAddress:
    """Connect to a server in another datacenter, and return it. Raises NoPathToDatacenter or RPCError."""
    candidates = servers.routes(datacenter)
    if not candidates:
        if servers.has_datacenter(datacenter):
            raise RPCError(netrpc.REMOTE_DATACENTER_UNREACHABLE)
        raise NoPathToDatacenter
    try:
        server = await reach(candidates)
    except RPCError:
        servers.failed(candidates[0])
        raise
    if server != candidates[0]:
        servers.failed(candidates[0])
    return server


class LeaderNotTracked(RPCError):
    """Raft reports a leader that gossip does not know (yet)."""

    def __init__(self) -> None:
        super().__init__(netrpc.LEADER_NOT_TRACKED)


class Forwarder:
    """Forwards encoded calls."""

    def __init__(
        self,
        pool: RPCPool,
        leadership: Leadership,
        servers: ServerLookup,
        on_cross_dc_call: Callable[[str], None] = lambda datacenter: None,
    ) -> None:
        """Create the forwarder.

        `on_cross_dc_call` is called with the datacenter's name for each cross-datacenter call.
        """
        self._pool = pool
        self._on_cross_dc_call = on_cross_dc_call
        self._leadership = leadership
        self._servers = servers
        self._last_leader = ""

    def set_leader(self, address: str) -> None:
        """Record the current raft leader. If the previous leader is unresponsive, fail the calls waiting on it.

        compat: in Consul they wait until a keepalive fails, and their HTTP connections count in the meantime.
        """
        if address not in ("", self._last_leader):
            self._pool.abort_if_silent(self._last_leader)  # by address: gossip may have dropped it already
            self._last_leader = address

    async def to_leader(self, name: str, body: bytes) -> bytes:
        """Forward a call to the leader, and return its reply.

        Raises NoLeader or LeaderNotTracked if nothing was sent, and otherwise RPCError with the prefix of one hop.
        """
        address = self._leadership.leader_address
        if not address:
            raise NoLeader
        server = self._servers.server_at(address)
        if server is None:
            raise LeaderNotTracked
        if self._pool.open_session(server) is None:
            await self._reach_leader(server, address)
        return await self._pool.call_raw(server, name, body, is_shared=name in SHAREABLE_METHODS)

    async def _reach_leader(self, server: ServerAddress, address: str) -> None:
        """Wait for a connection while the server still leads. A dial to a stopped machine outlasts an election."""
        while self._leadership.leader_address == address:
            with suppress(TimeoutError):
                async with timeout(HEAD_START_S):
                    await self._pool.reach([server])
                return
            end_hold()
        raise NoLeader

    async def to_datacenter(self, datacenter: str, name: str, body: bytes, timeout_s: float = 0.0) -> bytes:
        """Forward a call to one server in the datacenter, without retrying. Raises NoPathToDatacenter or RPCError."""
        server = await reach_datacenter(self._servers, datacenter, self._pool.reach)
        self._on_cross_dc_call(datacenter)
        try:
            return await self._pool.call_raw(server, name, body, timeout_s, is_shared=name in SHAREABLE_METHODS)
        except RPCError:
            self._servers.failed(server)
            raise

    def server_count(self, datacenter: str) -> int:
        """Return the number of known servers in another datacenter."""
        return len(self._servers.servers_in(datacenter))
