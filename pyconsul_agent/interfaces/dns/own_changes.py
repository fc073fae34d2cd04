"""Lets DNS show an agent's own changes at once.

The leader acknowledges a registration as soon as it is committed. Followers, and the caches that follow them, learn of
the commit 50 to 100 ms later. So for a moment after such a change, lookups ask the leader first.
"""

from __future__ import annotations

from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.structs.requests import QueryOptions

FOLLOWER_LAG_S = 1.0
LEADER_TIMEOUT_S = 1.0


class OwnChanges:
    """Remembers this agent's last change, for as long as followers may lack it."""

    def __init__(self, caller: RPCCaller, clock: Clock, log: Log) -> None:
        self._caller = caller
        self._now = clock.monotonic
        self._log = log
        self.recent_until = 0.0
        """0 once the change is known to be old, so that most queries need not read the clock."""

    def note(self) -> None:
        """Record that the leader has just acknowledged a change."""
        self.recent_until = self._now() + FOLLOWER_LAG_S

    def is_recent(self) -> bool:
        """Return whether lookups should ask the leader."""
        if self._now() >= self.recent_until:
            self.recent_until = 0.0
        return self.recent_until > 0

    async def ask_leader[RequestT: QueryOptions, ReplyT](
        self, method: Method[RequestT, ReplyT], request: RequestT
    ) -> ReplyT | None:
        """Return the leader's reply, or None if the lookup must do without it."""
        try:
            async with timeout(LEADER_TIMEOUT_S):
                return await self._caller.call(method, replace(request, allow_stale=False))
        except (RPCError, TimeoutError) as error:
            self._log.debug("cannot ask the leader after a change", error=str(error) or "timeout")
            return None
