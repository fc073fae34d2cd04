"""Waits for a returning agent to report its checks before the leader passes its `serfHealth`.

While a machine is away, the catalog keeps its checks as they were, and only the critical `serfHealth` keeps its
instances out of discovery. Gossip sees the agent again before it has synchronized anything. Passing `serfHealth` at
that moment would list instances that died with the machine, such as a former primary next to its successor.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.structs.member import Member

REPORT_TIMEOUT_S = 10.0


class ReturningAgents:
    """`request_sync` returns when a member has synchronized. `on_done` receives its name, also after the timeout."""

    def __init__(
        self, request_sync: Callable[[Member], Awaitable[None]], on_done: Callable[[str], None], log: Log
    ) -> None:
        self._request_sync = request_sync
        self._on_done = on_done
        self._log = log
        self._tasks = TaskOwner(log)
        self._requests: dict[str, asyncio.Task[None]] = {}

    def request_report(self, member: Member) -> asyncio.Task[None]:
        """Ask a member to report, once until `forget`. The task ends when the member need not be awaited any longer."""
        if member.name not in self._requests:
            self._requests[member.name] = self._tasks.start_task(self._await_report(member), "returning agent")
        return self._requests[member.name]

    def forget(self, name: str) -> None:
        """Drop a member's report, which says nothing about its next return."""
        if (task := self._requests.pop(name, None)) is not None:
            task.cancel()

    async def run(self) -> None:
        """Keep the requests until cancelled. This is a duty, so they end with the leadership."""
        try:
            await asyncio.Event().wait()
        finally:
            self._requests.clear()
            await self._tasks.close()

    async def _await_report(self, member: Member) -> None:
        try:
            async with timeout(REPORT_TIMEOUT_S):
                await self._request_sync(member)
        except TimeoutError:
            self._log.warn(
                "a returning agent has not reported its checks, so their old results count", node=member.name
            )
        except Exception:  # the member would otherwise stay out of discovery until the next full reconciliation
            self._on_done(member.name)
            raise
        self._on_done(member.name)
