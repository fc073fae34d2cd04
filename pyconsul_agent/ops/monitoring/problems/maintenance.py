"""Limits how long maintenance excuses a machine or a service. The start times are stored, so restarts keep them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from pyconsul_agent.ops.monitoring.condition import Condition
from pyconsul_agent.ops.monitoring.problems.deadline import Deadline
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.metadata import CachedReader
from pyconsul_agent.server.metadata_tables import LOSSES_MAX, MAINTENANCE_STARTS
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.failing_instances import MAINTENANCE
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.notifications import MaintenanceStarts

EXCUSE_S = 3600.0


class MaintenanceTimes:
    """The time at which each condition of maintenance began."""

    def __init__(self, store: Store, deadline: Deadline) -> None:
        self._reader = CachedReader(MAINTENANCE_STARTS, store)
        self._deadline = deadline
        self._current_starts: dict[str, int] = {}

    def evaluate(self, conditions: Iterable[Condition]) -> list[Condition]:
        """Return the current conditions of maintenance. Those that are still excused have the level `MAINTENANCE`."""
        stored_starts = self._stored_starts()
        self._current_starts = {}
        evaluated = []
        for condition in conditions:
            began_s = stored_starts.get(condition.key, self._deadline.wall_s())
            if len(self._current_starts) < LOSSES_MAX:
                self._current_starts[condition.key] = began_s
            if self._deadline.has_passed_wall(began_s + EXCUSE_S):
                summary = f"{condition.summary} This has lasted for more than an hour."
                evaluated.append(replace(condition, summary=summary, has_checks=False))
            else:
                evaluated.append(replace(condition, level=MAINTENANCE))
        return evaluated

    async def store(self, proposer: Proposer) -> None:
        """As the leader, store the start times of the last evaluation. Raises RPCError."""
        if self._current_starts == self._stored_starts():
            return
        if self._current_starts:
            await MAINTENANCE_STARTS.put(proposer, MaintenanceStarts(starts=self._current_starts))
        else:
            await MAINTENANCE_STARTS.delete(proposer)

    def _stored_starts(self) -> Mapping[str, int]:
        row = self._reader.get() or MaintenanceStarts()
        return row.starts or {}
