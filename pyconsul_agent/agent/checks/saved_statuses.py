"""Persists check statuses across a quick restart of the agent, so that its instances stay in query results.

The file holds the status of each non-critical check, a digest of its definition, and the time of writing. It is written
after each change, at shutdown, and every `SAVE_INTERVAL_S` in case the agent is killed. It includes only statuses that
a run or a TTL update produced in the current process, so repeated restarts cannot carry one forward.

compat: in Consul, every check except a TTL check starts as critical.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Mapping
from contextlib import suppress

from pyconsul_agent.agent.checks.status import PASSING, WARNING
from pyconsul_agent.agent.services.local import LocalState
from pyconsul_agent.agent.services.persist import Persistence
from pyconsul_agent.aio.timeouts import sleep, timeout_at
from pyconsul_agent.env.base import Clock
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.wire.go import gojson

AGE_S_MAX = 30.0
"""The maximum age of the status file. An older file is ignored."""
SAVE_INTERVAL_S = 10.0
WRITE_INTERVAL_S = 0.25
"""The minimum interval between writes."""
FIRST_RUN_S = 1.0
"""The period over which the first runs of checks with a restored status are spread."""
RESTORED_OUTPUT = "Status from before the agent's restart; the check is running"


def digest(check: CheckType, row: HealthCheck) -> str:
    """Return a digest of a check's definition and service. It is unchanged by saving and loading the check."""
    return hashlib.sha256(gojson.encode([row.service_id, replace(check, check_id=row.check_id)])).hexdigest()[:32]


def inherited_key(check_id: str) -> str:
    """Return what replaces the digest for a status from Consul, whose API does not show a check's definition."""
    return f"id:{check_id}"


class SavedStatuses:
    """Saves and restores the check statuses of one registry.

    `definitions` is the registry's table of running checks.
    """

    def __init__(
        self, state: LocalState, definitions: Mapping[str, CheckType], persistence: Persistence, clock: Clock
    ) -> None:
        self._state = state
        self._definitions = definitions
        self._persistence = persistence
        self._clock = clock
        self._loaded_statuses: dict[str, str] = {}
        """The statuses from the file, by digest. Used only while the agent loads its checks."""
        self._unconfirmed_statuses: dict[str, tuple[str, str]] = {}
        """The digest and restored status of each check that has not produced a result yet."""
        self._loaded_at = 0.0
        self._confirmed_definitions: dict[str, tuple[CheckType, str]] = {}
        """The definition, and its digest, that produced each check's last result."""
        self._written_statuses: dict[str, str] = {}
        self._change_event = asyncio.Event()

    # --- at the start -------------------------------------------------------------------------------------------

    def load(self) -> None:
        """Read the file. Call this before adding the configured and persisted checks."""
        self._loaded_at = self._clock.boottime()
        written_ns, self._written_statuses = self._persistence.load_statuses()
        if 0 <= self._clock.wall_ns() - written_ns <= AGE_S_MAX * NANOSECONDS_PER_SECOND:
            self._loaded_statuses = {
                key: status for key, status in self._written_statuses.items() if status in (PASSING, WARNING)
            }

    def claim_status(self, check: CheckType, row: HealthCheck) -> str | None:
        """Return the saved status of a check that the agent runs, if any. It is unconfirmed until the first result."""
        pending_status = self._unconfirmed_statuses.pop(row.check_id, None)
        inherited_status = self._loaded_statuses.get(inherited_key(row.check_id))
        if check.ttl > 0:
            return inherited_status  # there is no run to wait for: it lasts for one TTL
        if pending_status is None and not self._loaded_statuses:
            return None
        key = digest(check, row)
        status: str | None
        if pending_status is not None and pending_status[0] == key:
            status = pending_status[1]
        else:
            status = self._loaded_statuses.get(key, inherited_status)
        if status is None or self._clock.boottime() - self._loaded_at > AGE_S_MAX:
            return None
        self._unconfirmed_statuses[row.check_id] = key, status
        return status

    def is_unconfirmed(self, identity: str) -> bool:
        """Return whether a check has a restored status but no result of its own yet."""
        return identity in self._unconfirmed_statuses

    @property
    def are_all_confirmed(self) -> bool:
        """Whether every restored status has been replaced by a result."""
        return not self._unconfirmed_statuses

    # --- while the agent runs -----------------------------------------------------------------------------------

    def confirm(self, identity: str) -> None:
        """Record that a check has produced a result."""
        self._unconfirmed_statuses.pop(identity, None)
        check = self._definitions.get(identity)
        row = self._state.check(identity)
        if check is None or row is None:
            return
        confirmation = self._confirmed_definitions.get(identity)
        if confirmation is None or confirmation[0] is not check:
            self._confirmed_definitions[identity] = check, digest(check, row)
            self._change_event.set()

    def forget(self, identity: str) -> None:
        """Forget a check that was removed or replaced."""
        self._unconfirmed_statuses.pop(identity, None)
        self._confirmed_definitions.pop(identity, None)

    async def run(self) -> None:
        """Keep the file up to date until cancelled. Checks that are registered from now on get no restored status."""
        loop = asyncio.get_running_loop()
        self._loaded_statuses, refresh_at = {}, loop.time() + SAVE_INTERVAL_S
        self._state.watch(self._wake_writer)
        try:
            while True:
                with suppress(TimeoutError):
                    async with timeout_at(refresh_at if self._written_statuses else None):
                        await self._change_event.wait()
                self._change_event.clear()
                if await self.write(is_due=loop.time() >= refresh_at):
                    refresh_at = loop.time() + SAVE_INTERVAL_S
                await sleep(WRITE_INTERVAL_S)
        finally:
            self._state.unwatch(self._wake_writer)
            self._change_event.set()  # a run after a failure must save what has changed in between

    def _wake_writer(self, service_id: str) -> None:
        self._change_event.set()

    async def write(self, *, is_due: bool = True) -> bool:
        """Write the file if the statuses have changed or a refresh `is_due`. Return whether it was written."""
        statuses = {}
        for identity, (check, key) in list(self._confirmed_definitions.items()):
            row = self._state.check(identity)
            if row is None or self._definitions.get(identity) != check:
                del self._confirmed_definitions[identity]
            elif row.status in (PASSING, WARNING):
                statuses[key] = row.status
        if statuses != self._written_statuses or (statuses and is_due):
            await self._persistence.save_statuses(self._clock.wall_ns(), statuses)
            self._written_statuses = statuses
            return True
        return False
