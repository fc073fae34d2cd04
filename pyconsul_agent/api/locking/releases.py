"""Retries lock releases that could not reach Consul.

A new Raft leader restarts all session TTLs, so an unreleased lock would remain held for up to 45 s after an outage.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.endpoints.kv_calls import Entry
from pyconsul_agent.api.errors import RequestFailed
from pyconsul_agent.api.jobs import BackgroundJob
from pyconsul_agent.api.log import LOG
from pyconsul_agent.errors import ConsulError

PAUSE_S = 0.5
REQUEST_TIMEOUT_S = 3.0
RETRY_S_MAX = 24 * 3600.0
RETRIES_MAX = 64
"""The maximum number of releases that one client retries at a time. Any further sessions are left to expire."""
UNRELEASED_MAX = 1024


class UnreleasedLock(Protocol):
    """A lock whose holder has stopped but whose session may still exist."""

    key: str
    session: str

    def blocks(self, entries: list[Entry]) -> bool:
        """Return whether this lock prevents others from acquiring the given keys."""

    async def release_through(self, caller: Caller, limit_s: float) -> None:
        """Release the lock, using `limit_s` as the timeout for each request. Raises ConsulError."""


_UNRELEASED_LOCKS: dict[str, UnreleasedLock] = {}
"""Unreleased locks by session ID.

This is process-wide, because the client that created a session may already be closed when another client waits for the
lock.
"""


def record_unreleased(hold: UnreleasedLock) -> None:
    """Record a failed release so that any waiter in this process can complete it."""
    _UNRELEASED_LOCKS[hold.session] = hold
    for oldest_key in list(_UNRELEASED_LOCKS)[:-UNRELEASED_MAX]:
        _UNRELEASED_LOCKS.pop(oldest_key, None)


def blocking_locks(key: str, entries: list[Entry]) -> Sequence[UnreleasedLock]:
    """Return this process's unreleased locks that are blocking a waiter for `key`."""
    return [hold for hold in list(_UNRELEASED_LOCKS.values()) if hold.key == key and hold.blocks(entries)]


async def complete_release(hold: UnreleasedLock, caller: Caller, limit_s: float) -> None:
    """Release a lock and remove it from the unreleased locks. Raises ConsulError."""
    await hold.release_through(caller, limit_s)
    _UNRELEASED_LOCKS.pop(hold.session, None)


class ReleaseRetrier:
    """Retries a client's failed lock releases in the background until the client is closed."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._jobs: list[BackgroundJob] = []

    def start(self, hold: UnreleasedLock) -> None:
        """Start retrying the release of a lock."""
        self._jobs = [job for job in self._jobs if not job.is_done]
        if len(self._jobs) < RETRIES_MAX:
            self._jobs.append(
                BackgroundJob(f"release of {hold.key}", self._caller, lambda caller: _retry_release(hold, caller))
            )

    async def close(self) -> None:
        """Stop all retries."""
        jobs, self._jobs = self._jobs, []
        for job in jobs:
            job.stop()
        for job in jobs:
            await job.join(PAUSE_S)


async def _retry_release(hold: UnreleasedLock, caller: Caller) -> None:
    end = caller.now() + RETRY_S_MAX
    while hold.session in _UNRELEASED_LOCKS and caller.now() < end:
        await caller.pause(PAUSE_S)
        try:
            await complete_release(hold, caller, REQUEST_TIMEOUT_S)
        except RequestFailed as error:
            LOG.debug("the lock %s still cannot be released: %r", hold.key, error)
        except ConsulError as error:  # the client was closed, or the key is now used for something else
            LOG.info("cannot release the lock %s, leaving it to expire: %r", hold.key, error)
            return
        else:
            LOG.info("the lock %s has been released", hold.key)
