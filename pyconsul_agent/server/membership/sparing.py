"""Decides whether the cluster can spare a voter, and what must happen first (docs/internals/raft.md section 8).

Autopilot keeps a dead voter if its removal would not shrink the quorum. When a living voter then leaves, the dead one
must go first, while the leaving one still votes. Afterwards, no quorum would be left to remove it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from itertools import compress

from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import CannotBeSpared
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.raft.quorum import is_voter, quorum_size, voters
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.structs.member import MemberStatus
from pyconsul_agent.structs.operator import AutopilotConfig
from pyconsul_agent.structs.raft import Configuration, Server

PATIENCE_S = 4.0
"""How long a leave waits to become safe: two of autopilot's rounds. A server that leaves at the same time is also
silent for a moment, before it says so."""
PING_TIMEOUT_S = 1.0
POLL_S = 0.1


class Voters(Record):
    """What a server knows about the voters. `known` has the servers that gossip knows, by ID."""

    configuration: Configuration
    known: Mapping[str, ServerInfo]
    autopilot: AutopilotConfig

    def staying(self, leaver_id: str) -> list[Server]:
        """Return the voters that must form a quorum once this server has left. Others may be leaving too."""
        if not is_voter(self.configuration, leaver_id):
            return []
        return [
            server
            for server in voters(self.configuration)
            if server.id != leaver_id and self._status(server) not in (MemberStatus.LEAVING, MemberStatus.LEFT)
        ]

    def obstacle(self, leaver_id: str, living_ids: Collection[str]) -> Server | None:
        """Return the dead voter that must be removed before this server, if any. Raises CannotBeSpared."""
        staying = self.staying(leaver_id)
        silent = [server for server in staying if server.id not in living_ids]
        living_count = len(staying) - len(silent)
        if not staying or living_count >= quorum_size(len(staying)):
            return None
        names = ", ".join(
            self.known[server.id].name if server.id in self.known else server.address for server in silent
        )
        if len(silent) >= quorum_size(len(voters(self.configuration))):  # they may have a quorum among themselves
            raise CannotBeSpared(
                f"these voters do not respond: {names}. Start them if they are down. If this server is cut off from "
                "them, stop it without leaving, and run `force-leave` on one of them"
            )
        dead = [server for server in silent if self._status(server) is MemberStatus.FAILED]
        if living_count < quorum_size(len(staying) - 1):
            advice = "Start them, or stop this server without leaving"
        elif not dead:
            advice = "Try again when they respond, or when `members` lists them as failed"
        elif not self.autopilot.cleanup_dead_servers or len(staying) < self.autopilot.min_quorum:
            setting = "min_quorum" if self.autopilot.cleanup_dead_servers else "cleanup_dead_servers"
            advice = (
                f"Autopilot's {setting} keeps them in the cluster. Start them, add a server, or run "
                f"`operator raft remove-peer -address={dead[0].address}`"
            )
        else:
            return dead[0]
        raise CannotBeSpared(
            f"the remaining servers would have no quorum, because these voters do not respond: {names}. {advice}"
        )

    def _status(self, server: Server) -> MemberStatus:
        """Return a server's status in gossip. One that gossip has forgotten counts as failed."""
        return self.known[server.id].status if server.id in self.known else MemberStatus.FAILED


class LeaveCheck:
    """Lets this server leave only once the other voters have a quorum without it.

    The leader would also remove the obstacle when it learns of the leave. But by then the leave cannot be taken back,
    and a leader that runs another program may not do so. So this server asks first, through `is_waiting`.
    """

    def __init__(self, own_id: str, pool: RPCPool) -> None:
        self._own_id = own_id
        self._pool = pool
        self._waiting_count = 0

    def is_waiting(self) -> bool:
        """Return whether a leave waits to become safe. The leader's autopilot polls this."""
        return self._waiting_count > 0

    async def run(self, read_voters: Callable[[], Voters]) -> None:
        """Wait until the leave is safe. Raises CannotBeSpared."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + PATIENCE_S
        self._waiting_count += 1
        try:
            while (reason := await self._find_danger(read_voters)) is not None:
                if loop.time() >= deadline:
                    raise CannotBeSpared(f"this server has not left, because {reason}")
                await sleep(POLL_S)
        finally:
            self._waiting_count -= 1

    async def _find_danger(self, read_voters: Callable[[], Voters]) -> str | None:
        current = read_voters()
        known = (current.known.get(server.id) for server in current.staying(self._own_id))
        alive = [info for info in known if info is not None and info.status is MemberStatus.ALIVE]
        addresses = (ServerAddress(info.name, info.address, info.port, info.datacenter) for info in alive)
        responses = await asyncio.gather(*(self._pool.responds(address, PING_TIMEOUT_S) for address in addresses))
        living_ids = [info.id for info in compress(alive, responses)]
        try:
            obstacle = read_voters().obstacle(self._own_id, living_ids)
        except CannotBeSpared as error:
            return str(error)
        if obstacle is None:
            return None
        return (
            "the remaining servers would have no quorum, and the leader has not removed a dead voter. "
            f"Run `operator raft remove-peer -address={obstacle.address}`, and try again"
        )
