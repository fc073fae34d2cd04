"""Derives a check's ID, name and catalog row from its definition at registration. Performs no I/O."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import Duration
from pyconsul_agent.structs.checks import CheckType, check_type_name
from pyconsul_agent.structs.health import HealthCheck, HealthCheckDefinition
from pyconsul_agent.wire.go.gotypes import format_duration

INTERVAL_MIN = Duration(1_000_000_000)
REAP_AFTER_MIN = Duration(60_000_000_000)


def checks_with_ids(checks: Sequence[CheckType], service_id: str, service_name: str) -> list[CheckType]:
    """Return a service's checks, filling in missing IDs and names as Consul does."""
    named_checks = []
    for position, check in enumerate(checks, start=1):
        identity = check.check_id or (
            f"service:{service_id}" if len(checks) == 1 else f"service:{service_id}:{position}"
        )
        named_checks.append(replace(check, check_id=identity, name=check.name or f"Service '{service_name}' check"))
    return named_checks


def catalog_row(
    check: CheckType, node: str, *, service_id: str = "", of_service: bool = False, from_config: bool = False
) -> HealthCheck:
    """Build the catalog row for a check definition.

    compat: checks in a service's definition have no interval or timeout, and other checks from files have no type.
    """
    return HealthCheck(
        node=node,
        check_id=check.check_id or check.name,
        name=check.name,
        status=check.status or "critical",
        notes=check.notes,
        service_id=service_id,
        type="" if from_config and not of_service else check_type_name(check),
        interval="" if of_service else format_duration(check.interval),
        timeout="" if of_service else format_duration(check.timeout),
        definition=HealthCheckDefinition(),
    )


def with_timing(health_check: HealthCheck, check: CheckType) -> HealthCheck:
    """Return the row with the interval and timeout from its definition."""
    interval, timeout = (format_duration(span) if span else "" for span in (check.interval, check.timeout))
    return replace(health_check, interval=interval, timeout=timeout)
