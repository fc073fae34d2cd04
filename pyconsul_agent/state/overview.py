"""Counts of nodes, instances and checks by status, for `Internal.CatalogOverview`."""

from __future__ import annotations

from collections import Counter, defaultdict

from pyconsul_agent.state.keys import service_key
from pyconsul_agent.state.schema import ServiceRow
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.slices import Steps, map_in_slices
from pyconsul_agent.structs.usage import CatalogSummary, HealthSummary

Counts = defaultdict[str, Counter[str]]


def overview(store: Store) -> Steps[CatalogSummary]:
    """Count nodes, instances and checks by status. A node or instance has the worst status of its own checks."""
    tables = store.tables
    nodes = Counts(Counter)
    services = Counts(Counter)
    checks = Counts(Counter)
    worst_status_by_key: dict[bytes, str] = {}

    def count_check(check: HealthCheck) -> None:
        checks[check.name][check.status] += 1
        key = service_key(check.node, check.service_id)
        if check.status in ("warning", "critical") and worst_status_by_key.get(key) != "critical":
            worst_status_by_key[key] = check.status

    def count_instance(row: ServiceRow) -> None:
        services[row.service.service][worst_status_by_key.get(service_key(row.node, row.service.id), "passing")] += 1

    yield from map_in_slices((yield from tables.checks.scan_in_steps()), count_check)
    yield from map_in_slices((yield from tables.services.scan_in_steps()), count_instance)
    rows = yield from tables.nodes.scan_in_steps()
    nodes[""].update(
        (yield from map_in_slices(rows, lambda node: worst_status_by_key.get(service_key(node.node, ""), "passing")))
    )
    return CatalogSummary(
        nodes=_build_health_summaries(nodes),
        services=_build_health_summaries(services),
        checks=_build_health_summaries(checks),
    )


def _build_health_summaries(counts: Counts) -> tuple[HealthSummary, ...] | None:
    rows = [
        HealthSummary(
            name=name,
            total=tally.total(),
            passing=tally["passing"],
            warning=tally["warning"],
            critical=tally["critical"],
        )
        for name, tally in sorted(counts.items())
    ]
    return tuple(rows) or None
