"""Status.*: the RPCs by which peers and agents learn the leader and the state of raft.

Never forwarded to the leader.
"""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.server.endpoints.family import Family, serves
from pyconsul_agent.server.protocols import Leadership, Membership
from pyconsul_agent.structs.methods import STATUS_LEADER, STATUS_PEERS, STATUS_PING, STATUS_RAFT_STATS, Empty
from pyconsul_agent.structs.operator import RaftStats
from pyconsul_agent.structs.requests import DCSpecificRequest


class Status(Family):
    """Who leads, who the peers are, how far the log is."""

    def __init__(self, leadership: Leadership, membership: Membership, position: Callable[[], RaftStats]) -> None:
        self._leadership = leadership
        self._membership = membership
        self._position = position

    @serves(STATUS_PING)
    async def ping(self, request: Empty) -> Empty:
        """Liveness."""
        return Empty()

    @serves(STATUS_LEADER)
    async def leader(self, request: DCSpecificRequest) -> str:
        """`ip:port` of the raft leader, empty if none."""
        return self._leadership.leader_address

    @serves(STATUS_PEERS)
    async def peers(self, request: DCSpecificRequest) -> list[str]:
        """Addresses of all servers of the raft configuration."""
        configuration, _ = self._membership.configuration()
        return [server.address for server in configuration.servers or ()]

    @serves(STATUS_RAFT_STATS)
    async def raft_stats(self, request: Empty) -> RaftStats:
        """What a leader's autopilot wants to know."""
        return self._position()
