"""A server's graceful leave of its cluster, in Consul's order.

Nothing here fails: what cannot be done in order is logged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Protocol

from pyconsul_agent.env.base import Clock
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.tasks import TaskOwner
from pyconsul_agent.env.timeouts import sleep
from pyconsul_agent.errors import NoSuccessor, RaftError, RPCError
from pyconsul_agent.server.protocols import Membership
from pyconsul_agent.structs.raft import Suffrage

REMOVAL_GRACE_S = 5.0
"""How long those who stay may take to remove us from the raft configuration, once we have left the pools."""
PATIENCE_S = 8.0
"""We wait for that no longer than so long after the leave began."""
REMOVAL_POLL_S = 0.05
HEAD_START_S = 1.0
"""How long the next pool waits for the word in the one before."""


class Pool(Protocol):
    """A gossip pool, for one who leaves it."""

    async def begin_leave(self) -> bool:
        """Say that we leave. False if there was nothing to leave."""

    async def finish_leave(self) -> None:
        """Wait until the word has had its time to spread."""


class Consensus(Membership, Protocol):
    """This server's place in raft."""

    @property
    def is_leader(self) -> bool: ...

    def leave(self) -> None:
        """Let others lead from now on, if any can."""


class Departure:
    """The leave of one server. `node_id` and `address` (`ip:port`) are its own."""

    def __init__(
        self, consensus: Consensus, clock: Clock, log: Log, *, node_id: str, address: str, drain_s: float
    ) -> None:
        self._consensus = consensus
        self._clock = clock
        self._log = log
        self._node_id = node_id
        self._address = address
        self._drain_s = drain_s

    async def run(self, pools: Sequence[Pool], on_left: Callable[[], None]) -> None:
        """Hand leadership over, leave `pools`, drain, and wait to be removed. `on_left` comes once all know.

        The word in all pools spreads while we drain, which halves the time that the original takes; so does the wait
        for the removal, which can be in vain when those who stay have no quorum: `docker stop` gives 10 s in all.
        """
        patience_ends = self._clock.monotonic() + PATIENCE_S
        self._consensus.leave()
        if self._consensus.is_leader and self._voters() > 1:
            await self._hand_over()
        tasks = TaskOwner(self._log)
        tasks.start(self._hand_on(), "leadership of a leaving server")
        try:
            await self._withdraw(pools, on_left, patience_ends)
        finally:
            await tasks.close()

    async def _withdraw(self, pools: Sequence[Pool], on_left: Callable[[], None], patience_ends: float) -> None:
        drained_at = self._clock.monotonic() + self._drain_s
        were_in = await self._begin(pools)
        on_left()
        waits = [pool.finish_leave() for pool, was_in in zip(pools, were_in, strict=True) if was_in]
        if not self._consensus.is_leader:
            waits.append(self._removed(min(self._clock.monotonic() + REMOVAL_GRACE_S, patience_ends)))
        await asyncio.gather(sleep(drained_at - self._clock.monotonic()), *waits)

    async def _begin(self, pools: Sequence[Pool]) -> list[bool]:
        """Say in each pool that we leave, in Consul's order; a slow one does not hold up the next. Who was a member."""
        async with asyncio.TaskGroup() as group:
            begun: list[asyncio.Task[bool]] = []
            for pool in pools:
                begun.append(group.create_task(pool.begin_leave()))
                await asyncio.wait(begun[-1:], timeout=HEAD_START_S)
        return [task.result() for task in begun]

    async def _hand_over(self) -> None:
        try:
            await self._consensus.transfer_leadership()
        except NoSuccessor:
            self._log.info("the other servers are leaving too, keeping leadership")
        except (RaftError, RPCError) as error:
            self._log.error("failed to transfer leadership, removing the server", error=str(error))
            try:
                await self._consensus.remove_server(self._node_id)
            except (RaftError, RPCError) as failure:  # NotLeader when the reign ended meanwhile, among others
                self._log.error("failed to remove ourself as raft peer", error=str(failure))

    async def _hand_on(self) -> None:
        """Give away a leadership that is won meanwhile: no leader removes itself for having left. Until cancelled."""
        while True:
            led = self._consensus.is_leader
            await sleep(REMOVAL_POLL_S)
            if self._consensus.is_leader and not led and self._voters() > 1:
                try:
                    await self._consensus.transfer_leadership()
                except (RaftError, RPCError) as error:
                    self._log.warn("elected while leaving, and failed to transfer leadership", error=str(error))

    async def _removed(self, deadline: float) -> None:
        """Wait until the configuration no longer holds us, or the time for it is over."""
        while self._clock.monotonic() < deadline:
            configuration, _ = self._consensus.configuration()
            # Protocol 2 has no other IDs than addresses.
            if all(server.id not in (self._node_id, self._address) for server in configuration.servers or ()):
                return
            await sleep(REMOVAL_POLL_S)
        self._log.warn("failed to leave raft configuration gracefully, timeout")

    def _voters(self) -> int:
        configuration, _ = self._consensus.configuration()
        return sum(server.suffrage == Suffrage.VOTER for server in configuration.servers or ())
