"""Repeats the releases of locks that could not reach Consul.

A new leader of the servers restarts every TTL, so an unreleased lock would stay taken for up to 45 s after an outage.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.errors import RequestFailed
from pyconsul_agent.api.jobs import Job
from pyconsul_agent.api.kv_calls import Entry
from pyconsul_agent.api.log import LOG
from pyconsul_agent.errors import ConsulError

PAUSE_S = 0.5
REQUEST_S = 3.0
RETRY_S_MAX = 24 * 3600.0
RETRIES_MAX = 64
"""Releases that one client repeats at a time. The sessions of further ones are left to expire."""
UNRELEASED_MAX = 1024


class Unreleased(Protocol):
    """A hold whose holder has stopped, and whose session may still exist."""

    key: str
    session: str

    def blocks(self, entries: list[Entry]) -> bool:
        """Return whether it keeps others from taking these keys."""

    async def release_through(self, caller: Caller, limit_s: float) -> None:
        """Release it, with `limit_s` for each request. Raises ConsulError."""


_UNRELEASED: dict[str, Unreleased] = {}
"""By session, for the whole process: the client that made a session may be closed when the next one waits for it."""


def remember(hold: Unreleased) -> None:
    """Let any waiter of this process complete the release."""
    _UNRELEASED[hold.session] = hold
    for oldest in list(_UNRELEASED)[:-UNRELEASED_MAX]:
        _UNRELEASED.pop(oldest, None)


def blocking(key: str, entries: list[Entry]) -> Sequence[Unreleased]:
    """Return the earlier holds of this process that are in the way of a waiter."""
    return [hold for hold in list(_UNRELEASED.values()) if hold.key == key and hold.blocks(entries)]


async def complete(hold: Unreleased, caller: Caller, limit_s: float) -> None:
    """Release it and forget it. Raises ConsulError."""
    await hold.release_through(caller, limit_s)
    _UNRELEASED.pop(hold.session, None)


class Retries:
    """The releases that one client repeats in the background, until it is closed."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._jobs: list[Job] = []

    def start(self, hold: Unreleased) -> None:
        """Repeat the release of this hold."""
        self._jobs = [job for job in self._jobs if not job.is_done]
        if len(self._jobs) < RETRIES_MAX:
            self._jobs.append(Job(f"release of {hold.key}", self._caller, lambda caller: _repeat(hold, caller)))

    async def close(self) -> None:
        """Stop repeating."""
        jobs, self._jobs = self._jobs, []
        for job in jobs:
            job.stop()
        for job in jobs:
            await job.join(PAUSE_S)


async def _repeat(hold: Unreleased, caller: Caller) -> None:
    end = caller.now() + RETRY_S_MAX
    while hold.session in _UNRELEASED and caller.now() < end:
        await caller.pause(PAUSE_S)
        try:
            await complete(hold, caller, REQUEST_S)
        except RequestFailed as error:
            LOG.debug("the lock %s still cannot be released: %r", hold.key, error)
        except ConsulError as error:  # the client has been closed, or the key has another use now
            LOG.info("the lock %s is left to expire: %r", hold.key, error)
            return
        else:
            LOG.info("the lock %s has been released", hold.key)
