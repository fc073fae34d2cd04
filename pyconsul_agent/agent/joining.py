"""Joins the cluster at startup.

Startup waits a few seconds for `-join`. `-retry-join` is tried until it succeeds or runs out of attempts.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import count

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.errors import ConsulError, IDTaken, NetError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.wire.cloud_join import without_secrets

FIRST_JOIN_S = 10.0
"""How long startup waits for `-join` to reach a member.

compat: Consul 1.10 tries only once. But when containers are started in sequence, later ones can be up before the first
is listening.
"""
FIRST_JOIN_INTERVAL_S = 0.5
NAME_ATTEMPTS = 10
NAME_INTERVAL_S = 1.0

FIRST_PAUSE_S = 1.0
BACKOFF_FACTOR = 1.5
"""The growth factor of the retry pause.

The first pauses are short because agents that are started together come up at slightly different times.
"""

EARLY_JOIN_S = 3.0

STRANDED_PAUSE_S_MAX = 300.0
"""The longest pause between attempts to rejoin.

All agents lose their servers at the same time, and cloud providers rate-limit a whole account.
"""

Join = Callable[[Sequence[str]], Awaitable[int]]


class JoinFailed(ConsulError):
    """The agent could not join a pool."""


class NoMemberReached(JoinFailed):
    """No member accepted the join, but a later attempt may succeed."""


class LastJoin:
    """Wraps a join function and remembers its last error, to explain why this node is alone."""

    def __init__(self, join: Join) -> None:
        self._join = join
        self.error: str | None = None

    async def __call__(self, addresses: Sequence[str]) -> int:
        """Join the cluster through the given addresses. Raises NetError."""
        try:
            count = await self._join(addresses)
        except NetError as error:
            self.error = str(error)
            raise
        self.error = None
        return count


class RetryPolicy(Record):
    """The retry policy for joins. An `attempts_max` of 0 means unlimited attempts."""

    interval_s: float = 30.0
    attempts_max: int = 0


async def join_once(join: Join, addresses: Sequence[str], log: Log, *, pool: str, is_quiet: bool = False) -> int:
    """Try to join once, and return how many addresses responded. Raises JoinFailed if none did.

    With `is_quiet`, only success is logged.
    """
    if not is_quiet:
        log.event("join_start", pool=pool, addresses=list(map(without_secrets, addresses)))
    try:
        count = await join(addresses)
    except NetError as error:
        if not is_quiet:
            log.event("join_failed", pool=pool, error=str(error))
        failure = JoinFailed if isinstance(error, IDTaken) else NoMemberReached
        raise failure(str(error)) from error
    log.event("join_done", pool=pool, count=count)
    return count


async def join_with_timeout(join: Join, addresses: Sequence[str], log: Log, *, pool: str) -> None:
    """Perform the first join. Raises JoinFailed if it fails for `FIRST_JOIN_S` or this node's ID is taken."""
    deadline = asyncio.get_running_loop().time() + FIRST_JOIN_S
    for attempt in count():
        try:
            await join_once(join, addresses, log, pool=pool, is_quiet=attempt > 0)
            return
        except NoMemberReached:
            if asyncio.get_running_loop().time() >= deadline:
                raise
        await sleep(FIRST_JOIN_INTERVAL_S)


async def join_with_own_name(
    join: Join, addresses: Sequence[str], find_name_holder: Callable[[], str | None], log: Log, *, name: str
) -> None:
    """Join the LAN pool, and verify that no other live node has this node's name.

    The other node may be this one's predecessor (a replaced container) that has not been declared dead yet, so the join
    is repeated until the cluster has had time to notice. Raises JoinFailed if no address responds or the name remains
    taken.
    """
    await join_with_timeout(join, addresses, log, pool="lan")
    for _ in range(NAME_ATTEMPTS):
        if find_name_holder() is None:
            return
        await sleep(NAME_INTERVAL_S)
        try:
            await join(addresses)
        except NetError as error:
            raise JoinFailed(str(error)) from error
    if (name_holder := find_name_holder()) is not None:
        raise JoinFailed(f"Node name {name!r} is taken by another node at {name_holder}. Names must be unique!")


async def join_early(join: Join, addresses: Sequence[str], log: Log) -> None:
    """Briefly try to join before the API opens, so that its first request finds a server.

    Use this when a server has just responded.
    """
    try:
        async with timeout(EARLY_JOIN_S):
            await join_once(join, addresses, log, pool="lan")
    except (JoinFailed, TimeoutError) as error:
        log.debug("Initial join failed; retry_join will keep trying", error=str(error) or "i/o timeout")


async def join_until_done(
    join: Join,
    addresses: Sequence[str],
    rules: RetryPolicy,
    log: Log,
    *,
    pool: str,
    is_in_cluster: Callable[[], bool] = lambda: False,
) -> None:
    """Retry the join until it succeeds. Raises JoinFailed after the last attempt.

    The pause grows until it reaches the interval. Attempts before that point do not count against either limit.

    An agent can find its cluster without these addresses, for example after their server was replaced. It keeps trying
    them, because they may be the only link to other members. But failures are no longer warnings, unless the agent will
    exit after the last attempt.
    """
    attempt = 0
    is_quiet = False
    for failures in count():
        try:
            await join_once(join, addresses, log, pool=pool, is_quiet=is_quiet)
            return
        except JoinFailed as error:
            pause_s = backoff_s(failures, FIRST_PAUSE_S, rules.interval_s, growth=BACKOFF_FACTOR)
            if pause_s >= rules.interval_s:
                attempt += 1
            if rules.attempts_max and attempt > rules.attempts_max:
                raise JoinFailed(f"agent: max join {pool.upper()} retry exhausted, exiting") from error
            was_quiet = is_quiet
            is_quiet = not rules.attempts_max and is_in_cluster()
            if not is_quiet:
                log.warn("Join cluster failed, will retry", cluster=pool.upper(), retry_interval=f"{pause_s:.3g}s")
            elif not was_quiet:
                log.info("Already in a cluster, will retry the join addresses without warnings", error=str(error))
            await sleep(pause_s)


async def join_when_stranded(
    join: Join,
    addresses: Sequence[str],
    is_stranded: Callable[[], bool],
    rules: RetryPolicy,
    rng: random.Random,
    log: Log,
) -> None:
    """Rejoin the LAN pool whenever this agent has no servers, backing off from the retry interval, until cancelled.

    compat: Consul queries the cloud provider only until the first successful join. But a server may find only itself at
    that point, and all servers may later be replaced.
    """
    first_pause_s = max(rules.interval_s, FIRST_PAUSE_S)
    attempts = 0
    while True:
        await sleep(
            backoff_s(attempts, first_pause_s, max(first_pause_s, STRANDED_PAUSE_S_MAX)) * rng.uniform(0.5, 1.0)
        )
        attempts = attempts + 1 if is_stranded() else 0
        if attempts:
            with suppress(JoinFailed):  # the failure is already logged
                await join_once(join, addresses, log, pool="lan")
