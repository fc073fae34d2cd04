"""Finds service instances with failing checks, in time proportional to their number rather than the catalog size."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Sequence
from functools import partial

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.state.keys import service_key
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.node_operations import NODE_MAINTENANCE_CHECK_ID, SERVICE_MAINTENANCE_PREFIX
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT, Steps, map_in_slices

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
    state: str
    """The combined state of the failing checks; see `combined_state`."""
    instance_count: int
    """How many instances its service had when it was found, in any state."""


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


def failing_instances(store: Store) -> Steps[list[FailingInstance]]:
    """Return every instance that has a failing check, or whose node has one, as of the first step."""
    services = store.tables.services
    checks = failing_checks(store)
    keys_by_node = {check.node: services.keys(service_key(check.node, "")) for check in checks if not check.service_id}
    rows = services.rows
    count_instances: Callable[[bytes], int] = partial(services.count_by_index, "name")
    if len(checks) + sum(map(len, keys_by_node.values())) > LARGE_ROW_COUNT:
        # Commits may come between the slices. A frozen table would make the first of them copy all its indexes.
        rows = rows.copy()
        count_instances = services.counts_by_index("name").__getitem__
    checks_by_key: dict[bytes, list[HealthCheck]] = defaultdict(list)

    def assign(check: HealthCheck) -> None:
        keys = [service_key(check.node, check.service_id)] if check.service_id else keys_by_node[check.node]
        for key in filter(rows.__contains__, keys):
            checks_by_key[key].append(check)

    def to_instance(key: bytes) -> FailingInstance:
        service = rows[key].service
        failing = checks_by_key[key]
        count = count_instances(fold(service.service))
        return FailingInstance(failing[0].node, service.id, service.service, failing, combined_state(failing), count)

    yield from map_in_slices(checks, assign)
    return (yield from map_in_slices(list(checks_by_key), to_instance))


def failing_states(store: Store, service: str, *, ignored_keys: Container[bytes] = ()) -> list[str]:
    """Return the combined state of each failing instance of one service, except those with these table keys."""
    states = []
    for row in store.tables.services.iter_lookup("name", fold(service)):
        if service_key(row.node, row.service.id) in ignored_keys:
            continue
        keys = (service_key(row.node, ""), service_key(row.node, row.service.id))
        checks = [check for key in keys for check in store.tables.checks.iter_lookup("node_service", key)]
        if failing := [check for check in checks if check.status in (CRITICAL, WARNING)]:
            states.append(combined_state(failing))
    return states


def instance_count(store: Store, service: str) -> int:
    """Return how many instances a service has, in any state."""
    return store.tables.services.count_by_index("name", fold(service))


def output_summary(check: HealthCheck) -> str:
    """Return the start of a check's output as one line."""
    return " ".join(check.output[:OUTPUT_CHARACTERS_MAX].split()) or "(no output)"
