"""Finds the instances that do not pass their checks. Its cost grows with those, not with the catalog."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.record import Record
from pyconsul_agent.state.store import Store, service_key
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.orders import NODE_MAINTENANCE, SERVICE_MAINTENANCE

CRITICAL, WARNING, MAINTENANCE = "critical", "warning", "maintenance"


class FailingInstance(Record):
    """An instance with the checks of its own and of its node that do not pass."""

    node: str
    service_id: str
    service: str
    checks: list[HealthCheck]

    @property
    def state(self) -> str:
        """The combined state of the failing checks; see `state_of`."""
        return state_of(self.checks)


def state_of(checks: Sequence[HealthCheck]) -> str:
    """Return the state that these failing checks amount to. Maintenance wins: a drained instance may be stopped."""
    if any(check.check_id == NODE_MAINTENANCE or check.check_id.startswith(SERVICE_MAINTENANCE) for check in checks):
        return MAINTENANCE
    return CRITICAL if any(check.status == CRITICAL for check in checks) else WARNING


def failing_checks(store: Store) -> list[HealthCheck]:
    """Return the critical checks, then those with a warning."""
    checks = store.tables.checks
    return [*checks.lookup("status", CRITICAL.encode()), *checks.lookup("status", WARNING.encode())]


def failing_instances(store: Store) -> list[FailingInstance]:
    """Return every instance that has a failing check, or whose node has one."""
    services = store.tables.services
    found: dict[tuple[str, str], FailingInstance] = {}
    for check in failing_checks(store):
        key = service_key(check.node, check.service_id)
        for row in filter(None, [services.get(key)]) if check.service_id else services.scan(key):
            instance = FailingInstance(check.node, row.service.id, row.service.service, [])
            found.setdefault((check.node.lower(), row.service.id), instance).checks.append(check)
    return list(found.values())


def instance_count(store: Store, service: str) -> int:
    """Return how many instances a service has, in any state."""
    return store.tables.services.count_under("name", fold(service))
