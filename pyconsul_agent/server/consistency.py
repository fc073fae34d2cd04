"""Read consistency: proves that a read is current, by the leader's lease or a quorum round (promise P3).

Nobody else asks raft for a round on behalf of a read.

* A stale read needs no proof.
* A default read is computed first and proven afterwards, which costs nothing while the leader's lease holds; without
  it, one round of a quorum.
* A consistent read is proven by a round before it is computed, whatever the lease says.
* A read that may wait must not wait at a server that has been deposed: it is proven before it goes to sleep, and again
  when it wakes up.

`Dispatcher` calls `before` and `confirm`, `Blocking` calls `before` for those that have waited.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable

from pyconsul_agent.env.notifier import Notifier
from pyconsul_agent.env.timeouts import Timeout, timeout
from pyconsul_agent.errors import NoLeader, RaftError, RPCError
from pyconsul_agent.server.protocols import Leadership
from pyconsul_agent.structs.requests import QueryOptions
from pyconsul_agent.wire import netrpc

HOLD_TIMEOUT_S = 7.0
JITTER_FRACTION = 16
"""One pause is a random part of hold time-out / 16, as in Consul; ours ends sooner when a leader is known."""


class NotProven(NoLeader):
    """A read cannot be proven current: this server may be deposed or not caught up. Nothing was answered."""


class LeaderWait:
    """How calls wait for a leader: in pauses, which news of one ends, and for `timeout_s` in all."""

    def __init__(self, draw: random.Random, timeout_s: float = HOLD_TIMEOUT_S) -> None:
        self.timeout_s = timeout_s
        self._draw = draw
        self.notifier = Notifier()
        self.forwarded: dict[Timeout, str] = {}
        """The limits of blocking queries that wait at a leader, each with that leader's address."""

    def news(self) -> None:
        """Another leader is known, or this one has become ready: calls that wait for one look again at once."""
        self.notifier.notify()

    def leader_is(self, address: str) -> None:
        """As `news`. Queries that wait at another server end: a leader that is replaced may be silent for long."""
        self.news()
        for limit in [limit for limit, asked in self.forwarded.items() if address not in ("", asked)]:
            del self.forwarded[limit]
            limit.reschedule(asyncio.get_running_loop().time())

    async def pause(self, seen: int) -> None:
        """Wait for news after version `seen` of `notifier`, or for a random time."""
        with contextlib.suppress(TimeoutError):
            async with timeout(self._draw.uniform(0.0, self.timeout_s / JITTER_FRACTION)):
                await self.notifier.after(seen)


class Consistency:
    """Proofs of leadership for reads. `ready` says whether this leader has applied what its predecessors committed."""

    def __init__(self, leadership: Leadership, ready: Callable[[], bool], wait: LeaderWait) -> None:
        self.leadership = leadership
        self.ready = ready
        self._wait = wait

    def holds(self) -> bool:
        """Whether an answer computed in this turn of the loop is current for sure, without asking anybody."""
        return self.ready() and self.leadership.lease_valid

    async def before(self, options: QueryOptions) -> None:
        """What must be proven before a read runs here, or runs again after it has waited. Raises RPCError."""
        if options.require_consistent:
            await self.prove()
        elif options.min_query_index > 0 and not (options.allow_stale or self.leadership.lease_valid):
            await self.confirm()

    async def confirm(self) -> None:
        """Prove that the answer of a default read, just computed, is current. Raises NotProven."""
        # A read that waited may have outlived a leadership, and have run before the next one's barrier.
        if not self.ready():
            raise NotProven
        try:
            await self.leadership.verify()
        except (RaftError, RPCError) as error:
            raise NotProven from error

    async def prove(self) -> None:
        """Prove by a round that this server leads and has caught up. Raises RPCError."""
        try:
            await self.leadership.verify()
        except RaftError as error:
            raise RPCError(str(error)) from error
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._wait.timeout_s
        while not self.ready():
            if loop.time() >= deadline:
                raise RPCError(netrpc.NOT_READY_FOR_CONSISTENT_READS)
            await self._wait.pause(self._wait.notifier.version)
