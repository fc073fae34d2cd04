"""Status.*: the RPCs by which peers and agents learn the leader and the state of raft.

Never forwarded to the leader.
"""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.server.endpoints.rpc_service import RPCService, rpc_handler
from pyconsul_agent.server.protocols import Leadership, Membership
from pyconsul_agent.structs.methods import STATUS_LEADER, STATUS_PEERS, STATUS_PING, STATUS_RAFT_STATS, Empty
from pyconsul_agent.structs.operator import RaftStats
from pyconsul_agent.structs.requests import DCSpecificRequest


class Status(RPCService):
    """The `Status` endpoints, which report the leader, the peers and the log position."""

    def __init__(self, leadership: Leadership, membership: Membership, raft_stats: Callable[[], RaftStats]) -> None:
        self._leadership = leadership
        self._membership = membership
        self._raft_stats = raft_stats

    @rpc_handler(STATUS_PING)
    async def ping(self, request: Empty) -> Empty:
        """Return an empty reply to show that this server is alive."""
        return Empty()

    @rpc_handler(STATUS_LEADER)
    async def leader(self, request: DCSpecificRequest) -> str:
        """Return the raft leader's `ip:port`, or an empty string if there is no leader."""
        return self._leadership.leader_address

    @rpc_handler(STATUS_PEERS)
    async def peers(self, request: DCSpecificRequest) -> list[str]:
        """Return the addresses of all servers in the raft configuration."""
        configuration, _ = self._membership.configuration()
        return [server.address for server in configuration.servers or ()]

    @rpc_handler(STATUS_RAFT_STATS)
    async def raft_stats(self, request: Empty) -> RaftStats:
        """Return this server's raft statistics for the leader's autopilot."""
        return self._raft_stats()
