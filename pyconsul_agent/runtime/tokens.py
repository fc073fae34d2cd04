"""Resolves ACL tokens at remote servers, with a cache and the down policy.

If the servers are unreachable, `acl.down_policy` determines a token's permissions:

| Down policy | Cached token | Uncached token |
|---|---|---|
| `extend-cache` | the cached permissions, for an extended time | the default policy |
| `async-cache` | the cached permissions immediately, refreshed in the background | the default policy |
| `allow`, `deny` | everything but ACLs, or nothing | the same |

Failed lookups and unknown secrets are not cached, so the next request tries again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from pyconsul_agent.acl.authorizer import authorizer
from pyconsul_agent.acl.policies import AuthorizerCache, expires_ns
from pyconsul_agent.acl.resolved import UNRESTRICTED, ResolvedToken, effective_secret
from pyconsul_agent.acl.settings import ACLSettings
from pyconsul_agent.acl.token_cache import RowCache
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import (
    ACLsDisabled,
    ConsulError,
    Forbidden,
    PermissionDenied,
    RPCError,
    TokenNotFound,
    UnknownToken,
)
from pyconsul_agent.telemetry.log_limits import ThrottledLog

ACLS_OFF_TTL_S = 120.0
"""How long lookups are skipped after a server has reported that its ACLs are disabled."""

ATTEMPTS_MAX = 3
"""The maximum number of attempts to read a token whose links change while it is being resolved."""
ASYNC_CACHE_POLICY = "async-cache"
CACHE_EXTENDING_POLICIES = frozenset({"extend-cache", ASYNC_CACHE_POLICY})

RECHECK_TIMEOUT_S = 0.25
"""How long cached responses and streams wait for a token to be looked up again."""

LookUp = Callable[[str], Awaitable[ResolvedToken | None]]
"""The signature of `token_source.TokenSource.look_up`."""


class LookupFailed(RPCError):
    """A bug has ended the lookup of a token."""

    def __init__(self, text: str = "internal error while resolving the token") -> None:
        super().__init__(text)


Outcome = ResolvedToken | type[TokenNotFound] | type[PermissionDenied] | type[LookupFailed]


class RemoteTokens:
    """The cache and the down policy for a `TokenResolver` that queries remote servers."""

    def __init__(
        self,
        look_up: LookUp,
        settings: ACLSettings,
        authorizers: AuthorizerCache,
        clock: Clock,
        log: Log,
        *,
        follows_server_acl_mode: bool,
    ) -> None:
        """Set up the cache.

        With `follows_server_acl_mode`, ACLs are treated as disabled for a while after a server reports that they are.
        """
        self._look_up = look_up
        self._down_policy = policy = settings.down_policy
        if policy in CACHE_EXTENDING_POLICIES:
            rights = authorizers.authorizer_for([])
        else:
            rights = authorizer([], default_allow=policy == "allow")
        self._down_policy_token = ResolvedToken(rights, down_policy=policy, alias="primary-dc-down")
        self._clock = clock
        self._log = log
        self._throttled_log = ThrottledLog(clock.monotonic)
        self._follows_server_acl_mode = follows_server_acl_mode
        # A token is cached together with its policies and roles, so it gets the shortest of the three TTLs.
        self._linked_ttl_s = min(settings.token_ttl_s, settings.policy_ttl_s, settings.role_ttl_s)
        self._token_cache: RowCache[ResolvedToken] = RowCache(settings.token_ttl_s)
        self._pending_lookups: dict[str, tuple[asyncio.Future[Outcome], float]] = {}
        """The pending lookups by secret, each with the time at which it started."""
        self._tasks = TaskOwner(log)
        self._acls_off_until = 0.0

    async def close(self) -> None:
        """Cancel all pending lookups."""
        await self._tasks.close()

    def resolve_nowait(self, secret: str) -> ResolvedToken | None:
        """Resolve a secret without waiting for a server, or return None if that is not possible."""
        cache_key = effective_secret(secret)
        now = self._clock.monotonic()
        if now < self._acls_off_until:
            return UNRESTRICTED
        cached_token = self._token_cache.get_fresh(cache_key, now)
        if (
            cached_token is None
            and self._down_policy == ASYNC_CACHE_POLICY
            and (cached_token := self._token_cache.get(cache_key)) is not None
        ):
            self._start_lookup(cache_key)
        return None if cached_token is None else self._unwrap_outcome(cached_token)

    async def resolve(self, secret: str) -> ResolvedToken:
        """Resolve a secret, applying the down policy if the servers are unreachable. Raises TokenNotFound."""
        return self.resolve_nowait(secret) or self._unwrap_outcome(
            await asyncio.shield(self._start_lookup(effective_secret(secret))[0])
        )

    async def resolve_promptly(self, secret: str) -> ResolvedToken:
        """Resolve a secret for a request that must keep working during an outage (see
        `TokenResolver.resolve_promptly`).
        """
        if (caller := self.resolve_nowait(secret)) is not None:
            return caller
        cache_key = effective_secret(secret)
        lookup_future, started_at = self._start_lookup(cache_key)
        stale_token = self._token_cache.get(cache_key) if self._down_policy in CACHE_EXTENDING_POLICIES else None
        stale_token = self._down_policy_token if self._down_policy == "allow" else stale_token
        if stale_token is None:
            return self._unwrap_outcome(await asyncio.shield(lookup_future))
        with suppress(TimeoutError):
            async with timeout(max(0.0, started_at + RECHECK_TIMEOUT_S - self._clock.monotonic())):
                return self._unwrap_outcome(await asyncio.shield(lookup_future))
        return self._unwrap_outcome(stale_token)

    def _unwrap_outcome(self, outcome: Outcome) -> ResolvedToken:
        if not isinstance(outcome, ResolvedToken):
            raise outcome
        if outcome.token is not None and expires_ns(outcome.token) <= self._clock.wall_ns():
            raise TokenNotFound
        return outcome

    def _start_lookup(self, secret: str) -> tuple[asyncio.Future[Outcome], float]:
        """Start a lookup, or return the pending one, so that concurrent callers with the same secret share it."""
        if secret not in self._pending_lookups:
            lookup_future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
            self._pending_lookups[secret] = lookup_future, self._clock.monotonic()
            self._tasks.start(self._refresh(secret, lookup_future), "token look-up")
        return self._pending_lookups[secret]

    async def _refresh(self, secret: str, lookup_future: asyncio.Future[Outcome]) -> None:
        try:
            outcome = await self._fetch_token(secret)
            if isinstance(outcome, ResolvedToken):
                self._cache_token(secret, outcome)
            else:
                self._token_cache.forget(secret)
            lookup_future.set_result(outcome)
        except ConsulError as error:
            lookup_future.set_result(self._on_lookup_failed(secret, error))
        except Exception:  # the down policy may allow everything, so it must not apply to a bug
            lookup_future.set_result(LookupFailed)
            raise
        finally:
            del self._pending_lookups[secret]
            lookup_future.cancel()  # release the waiters if this task was cancelled

    def _cache_token(self, secret: str, resolved_token: ResolvedToken) -> None:
        has_links = resolved_token.fetched is not None and any(resolved_token.fetched)
        self._token_cache.put(
            secret, resolved_token, self._clock.monotonic(), self._linked_ttl_s if has_links else None
        )

    async def _fetch_token(self, secret: str) -> Outcome:
        """Look up a secret.

        A denial is a result, not an outage: the token was deleted or changed between two requests.
        """
        for _ in range(ATTEMPTS_MAX):
            try:
                return await self._look_up(secret) or TokenNotFound
            except UnknownToken:
                return TokenNotFound
            except Forbidden:
                continue
        return PermissionDenied

    def _on_lookup_failed(self, secret: str, error: ConsulError) -> ResolvedToken:
        if self._follows_server_acl_mode and isinstance(error, ACLsDisabled):
            self._acls_off_until = self._clock.monotonic() + ACLS_OFF_TTL_S
            return UNRESTRICTED
        text = "cannot resolve a token, applying the down policy"
        self._throttled_log.emit(self._log.error, text, policy=self._down_policy, error=str(error))
        cached_token = self._token_cache.get(secret)
        if cached_token is None or self._down_policy not in CACHE_EXTENDING_POLICIES:
            return self._down_policy_token
        self._cache_token(secret, cached_token)
        return cached_token
