"""Keeps the agent's own restart from failing the checks whose targets depend on the agent.

Many health pages ask the local agent for the leader, and fail while it does not respond. That can happen at both ends
of a restart. The old process closes its ports some time before it stops its checks, and the new one loads its checks
some time before it opens its ports. A result from either period would unlist a healthy instance and end its sessions.
"""

from __future__ import annotations

import asyncio

from pyconsul_agent.agent.checks.saved_statuses import AGE_S_MAX
from pyconsul_agent.aio.supervisor import Work
from pyconsul_agent.aio.timeouts import timeout

HOLD_S_MAX = AGE_S_MAX
"""A start can take any time, as with `auto_encrypt`. A restored status must not stay unchecked for that long."""


class RestartGate:
    """Opens once the agent serves, and closes when a planned restart closes the agent's ports."""

    def __init__(self) -> None:
        self._opened = asyncio.Event()
        self.is_closed = False
        """Whether the results of probes must be ignored. The next process repeats them."""

    def open(self) -> None:
        """Let the held checks run."""
        self._opened.set()

    def close(self) -> None:
        """Record that the agent no longer serves."""
        self.is_closed = True

    async def run_when_open(self, work: Work) -> None:
        """Run a check that has a restored status, once the gate has opened or `HOLD_S_MAX` has passed."""
        try:
            async with timeout(HOLD_S_MAX):
                await self._opened.wait()
        except TimeoutError:
            self.open()
        await work()
