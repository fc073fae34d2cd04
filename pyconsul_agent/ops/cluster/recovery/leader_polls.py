"""Polls whether an enrolled machine has a leader, for its `LeaderRecord`."""

from __future__ import annotations

from contextlib import suppress

from pyconsul_agent.aio.ticks import next_tick
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.client.node import ClientNode
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.ops.cluster.recovery.leader_record import LeaderRecord
from pyconsul_agent.structs.methods import STATUS_LEADER
from pyconsul_agent.structs.requests import DCSpecificRequest
lazy from pyconsul_agent.server.delegate import ServerDelegate

POLL_S = 1.0
CALL_TIMEOUT_S = 1.5
MEMBERS_PER_POLL = 16
"""The number of members for which a client's polling interval grows by a tick, to bound the load on the servers."""
SERVERS_CALLED_MAX = 3


class LeaderPolls:
    """Polls for a leader. A server reads its own Raft state, and a client asks a server."""

    def __init__(self, node: ServerDelegate | ClientNode, datacenter: str, leader_record: LeaderRecord) -> None:
        self._node = node
        self._datacenter = datacenter
        self._leader_record = leader_record

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await self._leader_record.note(await self._has_leader())
            members = len(self._node.lan_members()) if isinstance(self._node, ClientNode) else 0
            for _ in range(1 + members // MEMBERS_PER_POLL):
                await next_tick()

    async def _has_stable_leader(self, node: ServerDelegate) -> bool:
        """Return whether this server knows a leader in two consecutive polls, or for the first time.

        A server that resumes after a pause briefly still reports its old leader.
        """
        if not node.stats()["consul"]["leader_addr"]:
            return False
        # The first leader is recorded at once. A new server may become a voter, crash, and be removed after a recovery.
        # If it then returns without any record, it cannot tell that its cluster was down, and ignores the removal.
        if not self._leader_record.spans:
            return True
        await sleep(POLL_S)
        return bool(node.stats()["consul"]["leader_addr"])

    async def _has_leader(self) -> bool:
        node = self._node
        if not isinstance(node, ClientNode):
            return await self._has_stable_leader(node)
        for server in node.servers_to_call()[:SERVERS_CALLED_MAX]:
            with suppress(ConsulError, TimeoutError):  # the findings report servers that do not respond
                async with timeout(CALL_TIMEOUT_S):
                    if await node.call_server(server, STATUS_LEADER, DCSpecificRequest(datacenter=self._datacenter)):
                        return True
        return False
