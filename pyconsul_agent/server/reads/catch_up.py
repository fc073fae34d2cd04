"""Lets a server apply what the cluster has committed, before it reports that something does not exist.

The leader acknowledges a new token, and its followers learn of that commit a moment later. A request that uses the
token at a follower in between finds nothing. So the follower asks the leader where its log ends, and applies that much.
"""

from __future__ import annotations

from contextlib import suppress

from pyconsul_agent.aio.defects import log_failure
from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.errors import NoLeader, RaftError, RPCError
from pyconsul_agent.server.core import Core
from pyconsul_agent.structs.methods import STATUS_RAFT_STATS, Empty

ROUND_S_MAX = 1.0
RETRY_S = 0.02


class CatchUp:
    """Catches up in rounds, one at a time, so that any number of callers cost the leader one call per round trip."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._raft = core.raft
        self._tasks = TaskOwner(core.log)
        self._begun_count = 0
        self._wanted_count = 0
        self._ended = Notifier()
        """Its version is the number of rounds that have ended."""

    @property
    def is_useful(self) -> bool:
        """Whether this server may lack a commit, and has a leader or has only just lost it, as in a handover."""
        raft = self._raft
        if not raft.running or raft.has_applied_earlier_terms:
            return False
        last_contact_s = raft.last_contact_s
        return bool(raft.leader_address) or (last_contact_s is not None and last_contact_s < ROUND_S_MAX)

    @property
    def is_impossible(self) -> bool:
        """Whether the cluster continues without this server."""
        return self._core.write_gate.has_left and not self._raft.is_leader

    async def wait(self) -> None:
        """Wait until a round that begins after this call has succeeded or timed out.

        A round that is already running may have asked the leader before the commit that this caller needs.
        """
        if self._ended.version == self._wanted_count:
            self._tasks.start(self._run_rounds(), "catch-up")
        own_round = self._begun_count + 1
        self._wanted_count = own_round
        await self._ended.until(lambda: self._ended.version >= own_round)

    async def close(self) -> None:
        """Stop catching up."""
        await self._tasks.close()

    async def _run_rounds(self) -> None:
        while self._begun_count < self._wanted_count:
            self._begun_count += 1
            try:
                with suppress(TimeoutError):
                    async with timeout(ROUND_S_MAX):
                        await self._catch_up()
            except Exception as error:  # last-resort handler: the callers continue, as after a timeout
                log_failure(self._core.log, "cannot catch up with the leader", error)
            self._ended.notify()

    async def _catch_up(self) -> None:
        while self.is_useful:
            try:
                index = await self._leaders_last_index()
                await self._raft.wait_applied(index)
                return
            except (RPCError, RaftError) as error:
                self._core.log.debug("cannot catch up with the leader", error=str(error))
            await sleep(RETRY_S)

    async def _leaders_last_index(self) -> int:
        if self._raft.is_leader:
            return self._raft.last_index
        leader = self._core.directory.server_at(self._raft.leader_address)
        if leader is None:
            raise NoLeader
        position = await self._core.pool.call(leader, STATUS_RAFT_STATS, Empty())
        return position.last_index
