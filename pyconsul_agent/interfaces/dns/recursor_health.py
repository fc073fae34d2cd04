"""Tracks which recursors fail, for the log and the findings."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Address
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.telemetry.log_limits import OnceLog

FAILURE_THRESHOLD = 3
"""The number of consecutive failures before a recursor is reported, so that a single lost packet is ignored."""
FAILURE_TTL_S = 120.0
"""How long a failure is remembered. Without new queries, there is no way to know if the recursor has recovered."""


class Failures(Record):
    """The consecutive failures of one recursor."""

    count: int
    last_at: float
    error: str


class RecursorHealth:
    """Counts consecutive failures per recursor. Any usable response resets the count."""

    def __init__(self, now: Callable[[], float], log: Log) -> None:
        self._now = now
        self._log = log
        self._warnings = OnceLog(now, log.warn, "recursor failed")
        self._failures: dict[Address, Failures] = {}

    def record_success(self, recursor: Address) -> None:
        """Record a usable response."""
        failures = self._failures.pop(recursor, None)
        if failures is not None and failures.count >= FAILURE_THRESHOLD:
            self._log.info("recursor is responding again", recursor=endpoint(*recursor))

    def record_failure(self, recursor: Address, error: str) -> None:
        """Record a failure of the recursor itself, as opposed to a failure to resolve one name."""
        previous_failures = self._failures.get(recursor)
        self._failures[recursor] = Failures(previous_failures.count + 1 if previous_failures else 1, self._now(), error)
        self.log_failure(recursor, error)

    def log_failure(self, recursor: Address, error: str) -> None:
        """Log a failure, once per recursor and error while it keeps repeating."""
        self._warnings.emit((endpoint(*recursor), error), recursor=endpoint(*recursor), error=error)

    def failing(self, recursors: Iterable[Address]) -> dict[str, str]:
        """Return the last errors of those recursors that have recently failed several times in a row."""
        errors_by_address = {}
        for recursor in recursors:
            failures = self._failures.get(recursor)
            if failures is None or failures.count < FAILURE_THRESHOLD:
                continue
            if self._now() - failures.last_at < FAILURE_TTL_S:
                errors_by_address[endpoint(*recursor)] = failures.error
        return errors_by_address
