"""Fails an agent's waits when it has lost contact with the leader (docs/internals/rpc.md#partitions).

In a partition, a blocking query receives nothing: no reply, and no error either. `lock_deadlines` says why it must
fail, and by when. A client asks all servers for the leader, and a follower asks the leader itself.

Timeouts of single attempts cannot promise that, because a query may try several silent servers in turn, and then wait
at a server that is cut off too. So one check covers all waits, wherever they are.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.ticks import TICK_S, next_tick_at
from pyconsul_agent.aio.timeouts import Timeout, sleep, timeout
from pyconsul_agent.errors import NoLeader, RPCError
from pyconsul_agent.lock_deadlines import CONTACT_INTERVAL_S, CONTACT_RETRY_S


class LeaderContact[ServerT]:
    """Checks that some server reports a leader, for as long as a call depends on that."""

    def __init__(
        self,
        servers: Callable[[], Sequence[ServerT]],
        ask_leader: Callable[[ServerT], Awaitable[str]],
        search_s: float,
        log: Log,
    ) -> None:
        self._servers = servers
        self._ask_leader = ask_leader
        self._search_s = search_s
        self._check_at = 0.0
        self._has_failed = False
        self._log = log
        self._limits: dict[Timeout, None] = {}
        self._call_started = Notifier()
        self._leader_reported = asyncio.Event()
        self._questions = TaskOwner(log)
        self._asked_servers: set[ServerT] = set()
        """The servers whose response is outstanding."""

    async def guard[ReplyT](self, call: Coroutine[Any, Any, ReplyT]) -> ReplyT:
        """Await a call. Raises NoLeader if the contact is lost first."""
        if self._has_failed:
            call.close()
            raise NoLeader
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

    def confirm(self) -> None:
        """Record that the leader has responded to another call, which saves a check."""
        self._leader_reported.set()
        self._schedule_check()

    def _schedule_check(self) -> None:
        self._check_at = next_tick_at() + CONTACT_INTERVAL_S - TICK_S

    async def run(self) -> None:
        """Check the contact until cancelled.

        After a failure, nothing would notice a lost leader, and a lock's holder could wait beyond the lock delay. So
        all calls fail until the next run.
        """
        self._has_failed = False
        try:
            await self._check_regularly()
        except Exception:
            self._has_failed = True
            self._fail_calls()
            raise

    async def _check_regularly(self) -> None:
        while True:
            await self._call_started.until(lambda: self._limits)
            self._schedule_check()
            await self._wait_for_check()
            if not self._limits or await self._find_leader():
                continue
            if count := len(self._limits):
                self._log.warn("no contact with a leader, failing the queries that need one", queries=count)
            self._fail_calls()

    def _fail_calls(self) -> None:
        limits, self._limits = self._limits, {}
        for limit in limits:
            limit.reschedule(asyncio.get_running_loop().time())

    async def _wait_for_check(self) -> None:
        reached_at = None
        while reached_at != self._check_at:  # `confirm` has postponed the check
            reached_at = self._check_at
            await sleep(reached_at - asyncio.get_running_loop().time())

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
                    async with timeout(CONTACT_RETRY_S):
                        await self._leader_reported.wait()
                servers = self._servers()
        finally:
            await self._questions.close()
            self._asked_servers.clear()
        return self._leader_reported.is_set()

    async def _ask(self, server: ServerT) -> None:
        try:
            if await self._ask_leader(server):
                self._leader_reported.set()
        except RPCError as error:
            self._log.debug("cannot ask for the leader", server=str(server), error=str(error))
        self._asked_servers.discard(server)
