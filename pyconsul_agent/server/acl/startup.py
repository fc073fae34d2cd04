"""Resolves tokens while a starting server's tables are still from the past.

A server loads its last snapshot, and replays its log only once there is a leader. Until it has caught up, its tables
have tokens that were deleted long ago, and lack valid ones. So a follower asks the leader, and a leader waits for its
replay. If no leader appears, the old tables are used after all, because operators need this server to find out why.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from pyconsul_agent.acl.resolved import ResolvedToken, effective_secret
from pyconsul_agent.aio.inline import PendingResult
from pyconsul_agent.aio.senders import end_hold
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.errors import NoLeader, RPCError, TokenNotFound, UnknownToken
from pyconsul_agent.runtime.tokens import LookUp
from pyconsul_agent.server.core import Core

POLL_S = 0.05
LOOKUP_S_MAX = 2.0
WAIT_S_MAX = 30.0
"""How long a request waits for a replay. A write waits as long for room in the log."""


class StartupTokens:
    """Decides whether the tables may be used yet, and resolves secrets until then. `ask_leader` must cache nothing."""

    def __init__(self, core: Core, ask_leader: LookUp, leader_has_acls_off: Callable[[], bool]) -> None:
        self._raft = core.raft
        self._now = core.env.clock.monotonic
        self._log = core.log.named("acl")
        self._leader_wait_s = core.config.hold_timeout_s
        self._ask_leader = ask_leader
        self._leader_has_acls_off = leader_has_acls_off
        self._leader_changed_at = self._now()
        self._waiters: dict[PendingResult[None], None] = {}
        self._poll_timer: asyncio.TimerHandle | None = None
        core.raft.on_leader_change(self._on_leader_changed)

    def _on_leader_changed(self, address: str, server_id: str) -> None:
        self._leader_changed_at = self._now()

    @property
    def is_over(self) -> bool:
        """Whether the tables have become current. What was resolved from them before that must not be cached."""
        return self._raft.running and self._raft.has_caught_up

    @property
    def is_needed(self) -> bool:
        """Whether secrets must go to `resolve`. That lasts until its waiters resume, so that none is overtaken."""
        return bool(self._waiters) or self._expects_newer_tables()

    def _expects_newer_tables(self) -> bool:
        if self.is_over:
            return False
        if self._raft.leader_address:
            return not self._leader_has_acls_off()
        return self._now() - self._leader_changed_at < self._leader_wait_s

    async def resolve(self, secret: str) -> ResolvedToken | None:
        """Return the leader's verdict, or None once the tables may be used. Raises TokenNotFound or NoLeader."""
        try:
            async with timeout(WAIT_S_MAX):
                caller = await self._ask_or_wait(secret)
        except TimeoutError:
            raise NoLeader from None
        end_hold()
        return caller

    def close(self) -> None:
        """Stop watching the replay."""
        if self._poll_timer is not None:
            self._poll_timer.cancel()

    async def _ask_or_wait(self, secret: str) -> ResolvedToken | None:
        while self.is_needed:
            is_follower = bool(self._raft.leader_address) and not self._raft.is_leader
            if is_follower and (caller := await self._try_leader(secret)) is not None:
                return caller
            await self._next_poll()
        return None

    async def _next_poll(self) -> None:
        loop = asyncio.get_running_loop()
        self._poll_timer = self._poll_timer or loop.call_later(POLL_S, self._resume_waiters)
        waiter = PendingResult[None](loop)
        self._waiters[waiter] = None
        try:
            await waiter
        finally:
            self._waiters.pop(waiter, None)

    def _resume_waiters(self) -> None:
        """Resume the waiting requests inside this callback, so that writes start in the order of their arrival.

        This server cannot see that the sender of a forwarded write has given up and written again. If the waiters
        resumed in a later callback, the newer write could arrive in between, and the older one would then undo it.
        """
        self._poll_timer = None
        waiters, self._waiters = self._waiters, {}
        for waiter in waiters:
            waiter.set(None)

    async def _try_leader(self, secret: str) -> ResolvedToken | None:
        """Return None if the leader cannot tell now. Raises TokenNotFound."""
        try:
            async with timeout(LOOKUP_S_MAX):
                caller = await self._ask_leader(effective_secret(secret))
        except UnknownToken:
            raise TokenNotFound from None
        except (RPCError, TimeoutError) as error:
            self._log.debug("cannot look up a token at the leader", error=str(error) or "timeout")
            return None
        if caller is None:
            raise TokenNotFound
        return caller
