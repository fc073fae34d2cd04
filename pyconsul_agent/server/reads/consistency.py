"""Read consistency: proves that a read is current, by the leader's lease or a quorum round (promise P3).

The danger is a leader that has been replaced without knowing it, for example behind a partition. The new leader
acknowledges a write, and the old one then serves a read that lacks it. No other module asks raft for a quorum round on
behalf of a read.

* A stale read needs no proof.
* A default read is computed first and proven afterwards. That is free while the leader's lease is valid, and otherwise
  takes one quorum round.
* A consistent read is proven by a round before it is computed, regardless of the lease.
* A blocking read must not wait on a deposed leader, where no change would ever wake it. It is proven before it sleeps,
  and again when it wakes.

`Dispatcher` calls `verify_before_read` and `confirm`. `Blocking` calls `verify_before_read` for reads that have waited.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable

from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.aio.timeouts import Timeout, timeout
from pyconsul_agent.errors import LeadershipLost, NoLeader, NotLeader, RaftError, RPCError
from pyconsul_agent.lock_deadlines import HOLD_TIMEOUT_S
from pyconsul_agent.server.protocols import Leadership
from pyconsul_agent.structs.requests import QueryOptions
from pyconsul_agent.wire import netrpc

JITTER_FRACTION = 16
"""The divisor for retry jitter: as in Consul, a retry waits a random time of up to 1/16 of the hold timeout.

Unlike in Consul, the wait is cut short when a leader is elected.
"""


class NotProven(NoLeader):
    """A read cannot be proven current, because this server may be deposed or behind. It is safe to retry."""


class LeaderWait:
    """Lets calls wait up to `timeout_s` for a leader, and wakes them as soon as one is elected."""

    def __init__(self, random: random.Random, timeout_s: float = HOLD_TIMEOUT_S) -> None:
        self.timeout_s = timeout_s
        self._random = random
        self.notifier = Notifier()
        self.forwarded: dict[Timeout, str] = {}
        """Maps the timeout of each forwarded blocking query to the address of the leader that it was sent to."""

    def wake_waiters(self) -> None:
        """Wake the calls that wait for a leader, because a new one is known or this one has become ready."""
        self.notifier.notify()

    def set_leader(self, address: str) -> None:
        """Wake the calls waiting for a leader, and interrupt blocking queries forwarded to any other server.

        A lost leader may be frozen or partitioned. Its queries would hang until their timeout, and miss a new leader's
        writes. That also holds if `address` is empty, because this server may be the one that is cut off.
        """
        self.wake_waiters()
        for limit in [limit for limit, target in self.forwarded.items() if address != target]:
            del self.forwarded[limit]
            limit.reschedule(asyncio.get_running_loop().time())

    async def pause(self, seen_version: int) -> None:
        """Wait until `notifier` advances past version `seen_version`, or until a random delay has passed."""
        with contextlib.suppress(TimeoutError):
            async with timeout(self._random.uniform(0.0, self.timeout_s / JITTER_FRACTION)):
                await self.notifier.after(seen_version)


class Consistency:
    """Proves leadership for reads. `ready` returns whether this leader has applied all earlier leaders' commits."""

    def __init__(self, leadership: Leadership, is_ready: Callable[[], bool], leader_wait: LeaderWait) -> None:
        self.leadership = leadership
        self.ready = is_ready
        self._leader_wait = leader_wait

    def is_current(self) -> bool:
        """Return whether a reply computed in this loop iteration is certainly current, without a quorum round."""
        return self.ready() and self.leadership.lease_valid

    async def verify_before_read(self, options: QueryOptions) -> None:
        """Verify leadership, if the read requires it, before the read runs or reruns here. Raises RPCError."""
        if options.require_consistent:
            await self.prove()
        elif options.min_query_index > 0 and not (options.allow_stale or self.leadership.lease_valid):
            await self.confirm()

    async def confirm(self) -> None:
        """Prove that the reply just computed for a default read is current. Raises NotProven."""
        # While the read waited, this server may have lost leadership and regained it. The quorum round would then
        # succeed, although the read ran before the new term's barrier and may lack the other leader's writes.
        if not self.ready():
            raise NotProven
        try:
            await self.leadership.verify()
        except (RaftError, RPCError) as error:
            raise NotProven from error

    async def prove(self) -> None:
        """Prove by a quorum round that this server is the leader, and wait until it has caught up. Raises RPCError."""
        try:
            await self.leadership.verify()
        except (LeadershipLost, NotLeader) as error:
            raise NotProven from error
        except RaftError as error:
            raise RPCError(str(error)) from error
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._leader_wait.timeout_s
        # A new leader can pass the quorum round before it has applied the writes that its predecessor acknowledged. A
        # read at that point would miss them. A leader that hands over right after the round is not ready either, and
        # never will be, so its read must go to the next one.
        while not self.ready():
            if not self.leadership.is_leader:
                raise NotProven
            if loop.time() >= deadline:
                raise RPCError(netrpc.NOT_READY_FOR_CONSISTENT_READS)
            await self._leader_wait.pause(self._leader_wait.notifier.version)
