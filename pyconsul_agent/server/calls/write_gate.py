"""Lets the writes in progress finish before routine work that would leave their outcome unknown.

A leader that steps down, restores a snapshot or stops cannot tell its callers whether their uncommitted writes will be
applied. Nobody may repeat such a write, so the application gets an error. A write that has not started is harmless: it
can wait, or go to another server.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from pyconsul_agent.aio.timeouts import poll_until
from pyconsul_agent.errors import LeadershipTransferInProgress

FINISH_TIMEOUT_S = 1.0
"""How long writes in progress may delay routine work. Without a quorum, they would never finish."""
TRANSFERRING_ERROR = str(LeadershipTransferInProgress())
RESTORING_ERROR = "a snapshot is being restored"
"""Consul has no such error, and serves the restored state before it is committed."""


class WriteGate:
    """Counts a server's writes in progress, and says whether new ones may start.

    `has_proposals` returns whether any log entry awaits its result. That covers the shortcut, which is not counted.
    """

    def __init__(self, has_proposals: Callable[[], bool] = lambda: False) -> None:
        self.accepted_count = 0
        """The calls that cannot be repeated and have no response yet, whether they run here or were forwarded."""
        self.running_count = 0
        """Those of them that this server is running as the leader."""
        self.hold_reasons: list[str] = []
        """Why new writes must wait. Each reason is also the error for a write that has waited too long."""
        self.is_closed = False
        """Whether this server refuses new writes, because it is about to leave or stop."""
        self.has_left = False
        """Whether this server has announced its leave, after which the leader stops sending it writes."""
        self._has_proposals = has_proposals

    @asynccontextmanager
    async def holding(self, reason: str, *, is_in_write: bool = False) -> AsyncIterator[None]:
        """Hold new writes until the block ends, and enter it once the running ones have finished.

        Set `is_in_write` if the caller is itself one of the running writes.
        """
        self.hold_reasons.append(reason)
        try:
            deadline = asyncio.get_running_loop().time() + FINISH_TIMEOUT_S
            await poll_until(lambda: self.running_count <= int(is_in_write) and not self._has_proposals(), deadline)
            yield
        finally:
            self.hold_reasons.remove(reason)

    @property
    def is_idle(self) -> bool:
        """Whether every accepted write has its response."""
        return not self.accepted_count and not self._has_proposals()
