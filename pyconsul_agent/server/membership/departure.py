"""Removes a server gracefully from its cluster, in the same order of steps as Consul. `drain` releases its callers.

Nothing here raises: a step that cannot be completed is logged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import NoSuccessor, RaftError, RPCError
from pyconsul_agent.server.calls.write_gate import TRANSFERRING_ERROR, WriteGate
from pyconsul_agent.server.protocols import Membership
from pyconsul_agent.structs.raft import Suffrage

REMOVAL_GRACE_S = 5.0
"""How long the remaining servers may take to remove this one from the raft configuration after it leaves the pools."""
REMOVAL_TIMEOUT_S = 8.0
"""The upper limit on the wait for that removal, measured from the start of the leave."""
REMOVAL_POLL_S = 0.05
LEAVE_STAGGER_S = 1.0
"""How long to wait for the leave announcement in one pool before starting it in the next."""


class Pool(Protocol):
    """The part of a gossip pool that a leaving server uses."""

    async def begin_leave(self) -> bool:
        """Announce that this server is leaving. Return False if there was nothing to leave."""

    async def finish_leave(self) -> None:
        """Wait until the announcement has had time to propagate."""


class Consensus(Membership, Protocol):
    """The part of the raft node that a leaving server uses."""

    @property
    def is_leader(self) -> bool: ...

    def leave(self) -> None:
        """Stop seeking leadership, provided that another server is able to lead."""


class GracefulLeave:
    """Carries out one server's graceful leave. `node_id` and `address` (`ip:port`) identify that server."""

    def __init__(
        self,
        consensus: Consensus,
        gate: WriteGate,
        clock: Clock,
        log: Log,
        *,
        node_id: str,
        address: str,
        drain_s: float,
    ) -> None:
        self._gate = gate
        self._consensus = consensus
        self._clock = clock
        self._log = log
        self._node_id = node_id
        self._address = address
        self._drain_s = drain_s

    async def run(self, pools: Sequence[Pool], release_callers: Callable[[], Awaitable[None]]) -> None:
        """Transfer leadership, release the callers, leave `pools`, drain, and wait to be removed from raft.

        The callers come before the pools, because an agent that learns of the leave closes its connection, even under
        a write. The announcements propagate during the drain, which halves the time that Consul takes. The wait for
        removal also overlaps the drain, because it can be futile if the remaining servers have no quorum, and
        `docker stop` allows only 10 s in total.
        """
        removal_deadline = self._clock.monotonic() + REMOVAL_TIMEOUT_S
        self._consensus.leave()
        if self._consensus.is_leader and self._voter_count() > 1:
            await self._transfer_leadership()
        tasks = TaskOwner(self._log)
        tasks.keep_running(self._keep_transferring_leadership, "leadership transfer while leaving")
        try:
            await self._leave_and_drain(pools, release_callers, removal_deadline)
        finally:
            await tasks.close()

    async def _leave_and_drain(
        self, pools: Sequence[Pool], release_callers: Callable[[], Awaitable[None]], removal_deadline: float
    ) -> None:
        drained_at = self._clock.monotonic() + self._drain_s
        await release_callers()
        self._gate.has_left = True
        was_member_flags = await self._announce_leave(pools)
        steps = [pool.finish_leave() for pool, was_member in zip(pools, was_member_flags, strict=True) if was_member]
        if not self._consensus.is_leader:
            steps.append(self._wait_until_removed(min(self._clock.monotonic() + REMOVAL_GRACE_S, removal_deadline)))
        await asyncio.gather(sleep(drained_at - self._clock.monotonic()), *steps)

    async def _announce_leave(self, pools: Sequence[Pool]) -> list[bool]:
        """Announce the leave in each pool, in Consul's order. A slow pool does not hold up the next.

        Returns, for each pool, whether this server was a member.
        """
        async with asyncio.TaskGroup() as group:
            tasks: list[asyncio.Task[bool]] = []
            for pool in pools:
                tasks.append(group.create_task(pool.begin_leave()))
                await asyncio.wait(tasks[-1:], timeout=LEAVE_STAGGER_S)
        return [task.result() for task in tasks]

    async def _transfer_leadership(self) -> None:
        try:
            async with self._gate.holding(TRANSFERRING_ERROR):
                await self._consensus.transfer_leadership()
        except NoSuccessor:
            self._log.info("the other servers are leaving too, keeping leadership")
        except (RaftError, RPCError) as error:
            self._log.error("failed to transfer leadership, removing the server", error=str(error))
            try:
                await self._consensus.remove_server(self._node_id)
            except (RaftError, RPCError) as failure:  # for example NotLeader, if leadership was lost
                self._log.error("failed to remove ourself as raft peer", error=str(failure))

    async def _keep_transferring_leadership(self) -> None:
        """Transfer any leadership won while leaving, until cancelled. A leader that has left never removes itself."""
        while True:
            was_leader = self._consensus.is_leader
            await sleep(REMOVAL_POLL_S)
            if self._consensus.is_leader and not was_leader and self._voter_count() > 1:
                try:
                    await self._consensus.transfer_leadership()
                except (RaftError, RPCError) as error:
                    self._log.warn("elected while leaving, and failed to transfer leadership", error=str(error))

    async def _wait_until_removed(self, deadline: float) -> None:
        """Wait until this server is no longer in the raft configuration, or until the deadline."""
        while self._clock.monotonic() < deadline:
            configuration, _ = self._consensus.configuration()
            # Raft protocol 2 uses addresses as IDs.
            if all(server.id not in (self._node_id, self._address) for server in configuration.servers or ()):
                return
            await sleep(REMOVAL_POLL_S)
        self._log.warn("failed to leave raft configuration gracefully, timeout")

    def _voter_count(self) -> int:
        configuration, _ = self._consensus.configuration()
        return sum(server.suffrage == Suffrage.VOTER for server in configuration.servers or ())
