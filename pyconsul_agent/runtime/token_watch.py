"""Cancels blocking reads and streams whose token has been deleted, has expired or has lost a required permission.

One timer serves all of them, and resolves each secret once regardless of how many requests use it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from pyconsul_agent.acl.resolved import PermissionCheck, PermissionRevoked, ResolvedToken, TokenResolver
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.errors import ConsulError

RECHECK_INTERVAL_S = 1.0


class TokenWatch:
    """Implements `TokenResolver.run_while_authorized` on top of any resolver, by rechecking tokens periodically."""

    def __init__(self, tokens: TokenResolver, log: Log) -> None:
        self._tokens = tokens
        self._waiters_by_secret: dict[str, dict[Callable[[], None], PermissionCheck]] = {}
        """The waiting requests by token secret, each as a cancel callback and the permission check it must pass."""
        self._resolving_secrets: set[str] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._tasks = TaskOwner(log)

    async def close(self) -> None:
        """Stop rechecking tokens."""
        if self._timer is not None:
            self._timer.cancel()
        await self._tasks.close()

    async def run_while_authorized[T](self, secret: str, is_authorized: PermissionCheck, awaitable: Awaitable[T]) -> T:
        """Await the call, but cancel it and raise PermissionRevoked if the token stops satisfying `is_authorized`."""
        loop = asyncio.get_running_loop()
        self._timer = self._timer or loop.call_later(RECHECK_INTERVAL_S, self._recheck_all)
        try:
            async with timeout(None) as limit:

                def end() -> None:
                    limit.reschedule(loop.time())

                self._waiters_by_secret.setdefault(secret, {})[end] = is_authorized
                try:
                    result = await awaitable
                finally:
                    self._remove_waiter(secret, end)
        except TimeoutError:
            if not limit.expired():
                raise
            raise PermissionRevoked from None
        caller = await self._resolve(secret)
        if caller is None or not is_authorized(caller):
            raise PermissionRevoked
        return result

    def _remove_waiter(self, secret: str, end: Callable[[], None]) -> None:
        waiters = self._waiters_by_secret.get(secret, {})
        if waiters.pop(end, None) is not None and not waiters:
            del self._waiters_by_secret[secret]

    async def _resolve(self, secret: str) -> ResolvedToken | None:
        try:
            return await self._tokens.resolve_promptly(secret)
        except ConsulError:
            return None

    def _recheck_all(self) -> None:
        self._timer = None
        if self._waiters_by_secret:
            self._timer = asyncio.get_running_loop().call_later(RECHECK_INTERVAL_S, self._recheck_all)
        for secret in [secret for secret in self._waiters_by_secret if secret not in self._resolving_secrets]:
            try:
                caller = self._tokens.resolve_nowait(secret)
            except ConsulError:
                self._cancel_unauthorized(secret, None)
                continue
            if caller is None:
                self._resolving_secrets.add(secret)
                self._tasks.start(self._recheck_token(secret), "token review")
            else:
                self._cancel_unauthorized(secret, caller)

    async def _recheck_token(self, secret: str) -> None:
        try:
            self._cancel_unauthorized(secret, await self._resolve(secret))
        finally:
            self._resolving_secrets.discard(secret)

    def _cancel_unauthorized(self, secret: str, caller: ResolvedToken | None) -> None:
        for end, is_authorized in list(self._waiters_by_secret.get(secret, {}).items()):
            if caller is None or not is_authorized(caller):
                self._remove_waiter(secret, end)
                end()
