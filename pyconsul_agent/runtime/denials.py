"""Counts ACL denials, and logs them at a limited rate by method and accessor, never by secret."""

from __future__ import annotations

from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Clock
from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.telemetry.registry import Series

LOG_INTERVAL_S = 60.0
"""The minimum interval between log lines for the same caller and method."""
LOG_THROTTLE_CACHE_SIZE = 1024


class DenialRecorder:
    """A callback that counts and logs ACL denials by method and accessor ID. Implements `guard.DenialCallback`."""

    def __init__(self, log: Log, count: Series, clock: Clock) -> None:
        self._log = log
        self._count = count
        self._clock = clock
        self._logged_at = BoundedCache[tuple[str, str], float](LOG_THROTTLE_CACHE_SIZE)

    def __call__(self, method: str, accessor_id: str) -> None:
        self._count.add()
        now = self._clock.monotonic()
        if now < self._logged_at.get((method, accessor_id), 0.0):
            return
        self._logged_at.put((method, accessor_id), now + LOG_INTERVAL_S)
        # An unknown token has usually just been logged out while calls were still in flight.
        write = self._log.warn if accessor_id else self._log.info
        write("request denied by ACLs", method=method, accessor_id=accessor_id or "none")
