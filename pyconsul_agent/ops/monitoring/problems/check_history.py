"""Remembers what the catalog does not say about a critical check: when it failed, and whether it has ever passed."""

from __future__ import annotations

import math
from collections.abc import Sequence

from pyconsul_agent.ops.monitoring.problems.deadline import Deadline
from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.state.failing_instances import CRITICAL
from pyconsul_agent.state.keys import check_key, service_key
from pyconsul_agent.state.recorder import ReplacedRow
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.structs.health import HealthCheck

ENTRIES_MAX = 4096
START_S_MAX = 300.0
"""How long a new instance may take to pass. This is Nomad's default `healthy_deadline`."""
DEREGISTER_GRACE_S = 2.0
"""How long a scheduler may take to deregister an instance after it has stopped its process."""


def is_unchecked(check: HealthCheck) -> bool:
    """Return whether an agent's check is critical only because it has had no result yet."""
    is_unchanged = check.create_index == check.modify_index
    return check.status == CRITICAL and bool(check.type) and not check.output and is_unchanged


class CheckHistory:
    """The recent changes that this server has applied. An unknown check counts as one that failed long ago."""

    def __init__(self, deadline: Deadline) -> None:
        self._deadline = deadline
        self._registered_at: BoundedCache[bytes, float] = BoundedCache(ENTRIES_MAX)
        self._failed_at: BoundedCache[bytes, float] = BoundedCache(ENTRIES_MAX)
        self._never_passed: BoundedCache[bytes, None] = BoundedCache(ENTRIES_MAX)

    def committed(self, tables: Tables, replaced_rows: Sequence[ReplacedRow]) -> None:
        """Note the new instances and the changed checks of a commit."""
        for table, key, old_row in replaced_rows:
            if table is tables.services and old_row is None:
                self._registered_at.put(key, self._deadline.now())
            elif table is tables.checks:
                check = table.get(key)
                if check is None or check.status != CRITICAL:
                    self._never_passed.pop(key, None)
                elif old_row is None:
                    self._never_passed.put(key, None)
                elif old_row.status != CRITICAL:
                    self._failed_at.put(key, self._deadline.now())

    def failed_for_s(self, check: HealthCheck) -> float:
        """Return the time since a check last turned critical."""
        return self._deadline.now() - self._failed_at.get(check_key(check.node, check.check_id), -math.inf)

    def is_starting(self, check: HealthCheck) -> bool:
        """Return whether an agent's check has never passed, and its instance still has time to start."""
        if not check.type or check_key(check.node, check.check_id) not in self._never_passed:
            return False
        registered_at = self._registered_at.get(service_key(check.node, check.service_id), -math.inf)
        return not self._deadline.has_passed(registered_at + START_S_MAX)

    def shows_failure(self, check: HealthCheck) -> bool:
        """Return whether a removed instance's check shows that it had failed, and was not starting or stopping.

        Nomad stops a task and deregisters it concurrently, so a probe can fail in between. That does not apply to a
        status that a program has reported itself.
        """
        if check.status != CRITICAL or is_unchecked(check):
            return False
        is_probe = check.type not in ("", "ttl")
        return not (is_probe and self.failed_for_s(check) < DEREGISTER_GRACE_S)
