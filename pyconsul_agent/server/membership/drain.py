"""Moves a server's callers to the other servers before it leaves or stops (docs/internals/rpc.md#stopping-a-server)."""

from __future__ import annotations

import asyncio

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import poll_until, timeout
from pyconsul_agent.errors import NoSuccessor, RaftError, RPCError
from pyconsul_agent.raft.quorum import quorum_size, voters
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.runtime.rpc.server import RPCServer
from pyconsul_agent.server.calls.write_gate import TRANSFERRING_ERROR, WriteGate
from pyconsul_agent.server.reads.consistency import LeaderWait

HANDOVER_TIMEOUT_S = 3.0
RELEASE_TIMEOUT_S = 1.5
"""Both steps usually take milliseconds. Their limits leave time to stop within the 10 s of `docker stop`."""


class Drain:
    """The steps that keep applications from noticing that this server goes away. None of them raises."""

    def __init__(self, raft: RaftNode, gate: WriteGate, leader_wait: LeaderWait, port: RPCServer, log: Log) -> None:
        self._raft = raft
        self._gate = gate
        self._leader_wait = leader_wait
        self._port = port
        self._log = log

    async def prepare_to_stop(self) -> None:
        """Hand over leadership, close the port and release the callers, unless a leave has already released them."""
        if self._gate.is_closed:
            return
        self._raft.leave()
        if self._raft.is_leader and self._is_dispensable():
            await self._hand_over()
        await self._port.stop_listening()
        await self.release_callers()

    async def release_callers(self) -> None:
        """Refuse new writes, finish the accepted ones, and then disconnect the callers, who repeat their reads.

        A write may be on its way while this server decides to stop. If the connection closed under it, its sender
        could not know that it had no effect. So the connections stay open until each peer has confirmed that it sends
        no more calls, by which time all earlier ones have arrived and been refused.
        """
        self._gate.is_closed = True
        self._leader_wait.wake_waiters()
        self._port.send_go_away()
        deadline = asyncio.get_running_loop().time() + RELEASE_TIMEOUT_S
        await poll_until(lambda: self._gate.is_idle and not self._port.has_calls_in_transit, deadline)
        # The last responses may still be on their way, and the reset would discard them unread.
        self._port.confirm_receipt()
        await poll_until(lambda: not self._port.has_calls_in_transit, deadline)
        self._port.abort_callers()

    def _is_dispensable(self) -> bool:
        """Return whether the other servers have a quorum without this one. If not, no successor could lead."""
        all_voters = voters(self._raft.configuration()[0])
        return sum(self._raft.is_replica(server.id) for server in all_voters) >= quorum_size(len(all_voters))

    async def _hand_over(self) -> None:
        try:
            async with timeout(HANDOVER_TIMEOUT_S), self._gate.holding(TRANSFERRING_ERROR):
                await self._raft.transfer_leadership()
        except NoSuccessor:
            self._log.info("the other servers are stopping too, keeping leadership")
        except (RaftError, RPCError, TimeoutError) as error:
            self._log.info("stopping without a transfer of leadership", reason=str(error) or "timeout")
