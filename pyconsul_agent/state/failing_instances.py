"""Finds service instances with failing checks, in time proportional to their number rather than the catalog size."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.record import Record
from pyconsul_agent.state.keys import service_key
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.node_operations import NODE_MAINTENANCE_CHECK_ID, SERVICE_MAINTENANCE_PREFIX

CRITICAL = "critical"
WARNING = "warning"
MAINTENANCE = "maintenance"
OUTPUT_CHARACTERS_MAX = 300


class FailingInstance(Record):
    """A service instance with its failing checks, including those of its node."""

    node: str
    service_id: str
    service: str
    checks: list[HealthCheck]

    @property
    def state(self) -> str:
        """The combined state of the failing checks; see `combined_state`."""
        return combined_state(self.checks)


def combined_state(checks: Sequence[HealthCheck]) -> str:
    """Return the combined state of these failing checks.

    Maintenance takes precedence, because a drained instance may have been stopped on purpose.
    """
    if any(
        check.check_id == NODE_MAINTENANCE_CHECK_ID or check.check_id.startswith(SERVICE_MAINTENANCE_PREFIX)
        for check in checks
    ):
        return MAINTENANCE
    return CRITICAL if any(check.status == CRITICAL for check in checks) else WARNING


def failing_checks(store: Store) -> list[HealthCheck]:
    """Return the critical checks, then those with a warning."""
    checks = store.tables.checks
    return [*checks.lookup("status", CRITICAL.encode()), *checks.lookup("status", WARNING.encode())]


def failing_instances(store: Store) -> list[FailingInstance]:
    """Return every instance that has a failing check, or whose node has one."""
    services = store.tables.services
    instances: dict[tuple[str, str], FailingInstance] = {}
    for check in failing_checks(store):
        key = service_key(check.node, check.service_id)
        affected_rows = filter(None, [services.get(key)]) if check.service_id else services.scan(key)
        for row in affected_rows:
            instance = FailingInstance(check.node, row.service.id, row.service.service, [])
            instances.setdefault((check.node.lower(), row.service.id), instance).checks.append(check)
    return list(instances.values())


def instance_count(store: Store, service: str) -> int:
    """Return how many instances a service has, in any state."""
    return store.tables.services.count_by_index("name", fold(service))


def output_summary(check: HealthCheck) -> str:
    """Return the start of a check's output as one line."""
    return " ".join(check.output[:OUTPUT_CHARACTERS_MAX].split()) or "(no output)"
