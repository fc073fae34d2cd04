"""Fails a client agent's waits when it has lost contact with the leader (docs/internals/rpc.md#partitions).

The holder of a lock learns of its loss only through a blocking query. In a partition, that query receives nothing: no
reply, and no error either. On the other side, gossip declares this agent failed after about 5 s, and the lock is free
again when the default lock delay of 15 s is over. The query must have failed by then.

Timeouts of single attempts cannot promise that, because a query may try several silent servers in turn, and then wait
at a server that is cut off too. So one check covers all waits, wherever they are.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from pyconsul_agent.client.leader_hint import AskLeader
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.notifier import Notifier
from pyconsul_agent.env.tasks import TaskOwner
from pyconsul_agent.env.ticks import next_tick_at
from pyconsul_agent.env.timeouts import Timeout, sleep, timeout
from pyconsul_agent.errors import NoLeader, RPCError
from pyconsul_agent.runtime.rpc.pool import ServerAddress

ReplyT = TypeVar("ReplyT")

PAUSE_S = 2.0
"""The pause between two checks. It lasts until the tick after that."""
RETRY_S = 0.5
SEARCH_S_MIN = 8.0
"""How long a slow server may take, even with a short `rpc_hold_timeout`."""


class LeaderContact:
    """Checks that some server reports a leader, for as long as a call depends on that."""

    def __init__(
        self, servers: Callable[[], Sequence[ServerAddress]], ask_leader: AskLeader, hold_timeout_s: float, log: Log
    ) -> None:
        self._servers = servers
        self._ask_leader = ask_leader
        self._search_s = max(SEARCH_S_MIN, hold_timeout_s + 2 * RETRY_S)
        self._log = log
        self._limits: dict[Timeout, None] = {}
        self._call_started = Notifier()
        self._leader_reported = asyncio.Event()
        self._questions = TaskOwner(log)
        self._asked_servers: set[ServerAddress] = set()
        """The servers whose response is outstanding."""

    async def guard(self, call: Coroutine[Any, Any, ReplyT]) -> ReplyT:
        """Await a call. Raises NoLeader if the contact is lost first."""
        limit = timeout(None)
        try:
            async with limit:
                self._limits[limit] = None
                self._call_started.notify()
                return await call
        except TimeoutError:
            if not limit.expired():
                raise
            raise NoLeader from None
        finally:
            self._limits.pop(limit, None)

    async def run(self) -> None:
        """Check the contact until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            await self._call_started.until(lambda: self._limits)
            await sleep(next_tick_at() + PAUSE_S - loop.time())
            if not self._limits or await self._find_leader():
                continue
            limits, self._limits = self._limits, {}
            if limits:
                self._log.warn("no server reports a leader, failing the queries that need one", queries=len(limits))
            for limit in limits:
                limit.reschedule(loop.time())

    async def _find_leader(self) -> bool:
        """Ask the preferred server, and then all servers repeatedly. Return whether any reports a leader in time."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._search_s
        servers = self._servers()[:1]
        self._leader_reported.clear()
        try:
            while loop.time() < deadline and not self._leader_reported.is_set():
                for server in servers:
                    if server not in self._asked_servers:
                        self._asked_servers.add(server)
                        self._questions.start(self._ask(server), "leader contact")
                with suppress(TimeoutError):
                    async with timeout(RETRY_S):
                        await self._leader_reported.wait()
                servers = self._servers()
        finally:
            await self._questions.close()
            self._asked_servers.clear()
        return self._leader_reported.is_set()

    async def _ask(self, server: ServerAddress) -> None:
        try:
            if await self._ask_leader(server):
                self._leader_reported.set()
        except RPCError as error:
            self._log.debug("cannot ask for the leader", server=str(server), error=str(error))
        self._asked_servers.discard(server)
