"""Derives the problems of API gateways, their routes and their certificates from the config entries. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Any

from pyconsul_agent.env.certificates import Certificate, read_certificate
from pyconsul_agent.env.pem import certificates
from pyconsul_agent.ops.monitoring.problems.catalog import Detection, truncate_lines
from pyconsul_agent.state.config_entry import entry_key
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.structs.api_gateway_rules import route_services
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.config_api_gateway import (
    APIGatewayConfigEntry,
    Condition,
    InlineCertificateConfigEntry,
)
from pyconsul_agent.structs.diagnosis import CRITICAL, WARNING
from pyconsul_agent.structs.notifications import Problem
from pyconsul_agent.wire.go.gotime import format_time

ROUTE_KINDS = ("http-route", "tcp-route")
EXPIRY_WARNING_S, EXPIRY_WARNING_FRACTION = 14 * 86_400.0, 0.2
"""A certificate is reported this long before it expires, or with this share of its lifetime left if that is shorter."""


def gateway_problems(tables: Tables, wall_s: float) -> Iterator[Detection]:
    """Yield the gateways and routes that are not accepted, and the certificates in use that are about to expire."""
    gateways_by_cert: dict[str, set[str]] = {}
    for gateway in _entries_of_kind(tables, APIGatewayConfigEntry.KIND):
        for listener in gateway.listeners or ():
            for reference in listener.tls.certificates or ():
                if reference.kind == InlineCertificateConfigEntry.KIND:
                    gateways_by_cert.setdefault(reference.name, set()).add(gateway.name)
        if unmet_conditions := _unmet_conditions(gateway):
            problem = _refusal_problem(
                gateway, f"API gateway {gateway.name}", CRITICAL, unmet_conditions, (gateway.name,)
            )
            yield Detection(problem, explains=(f"gateway {gateway.name}",))
    for route in (route for kind in ROUTE_KINDS for route in _entries_of_kind(tables, kind)):
        if unmet_conditions := _unmet_conditions(route):
            is_unused = all(condition.reason == "GatewayNotFound" for condition in unmet_conditions)
            services = tuple(sorted({service.name for service in route_services(route)}))
            problem = _refusal_problem(
                route, f"Route {route.name}", WARNING if is_unused else CRITICAL, unmet_conditions, services
            )
            is_valid = all(condition.type == "Bound" for condition in unmet_conditions)
            gateway_name = unmet_conditions[0].resource.name if is_valid and unmet_conditions[0].resource else ""
            yield Detection(problem, cause=f"gateway {gateway_name}")
    for entry in _entries_of_kind(tables, InlineCertificateConfigEntry.KIND):
        if entry.name in gateways_by_cert and (certificate := _leaf(entry.certificate)):
            yield from _expiry_problems(entry.name, certificate, tuple(sorted(gateways_by_cert[entry.name])), wall_s)


def _entries_of_kind(tables: Tables, kind: str) -> list[Any]:
    return tables.config_entries.scan(entry_key(kind, ""))


def _unmet_conditions(entry: Any) -> list[Condition]:
    conditions = entry.status.conditions or ()
    return [condition for condition in conditions if (condition.status == "True") == (condition.type == "Conflicted")]


def _refusal_problem(
    entry: Any, subject: str, severity: str, unmet_conditions: list[Condition], services: tuple[str, ...]
) -> Problem:
    return Problem(
        kind=entry.KIND,
        name=entry.name,
        severity=severity,
        summary=f"{subject} is not served as configured.",
        details=truncate_lines(list(dict.fromkeys(condition.message for condition in unmet_conditions))),
        services=services,
        action="Correct the config entry. `pyconsul config read` shows its status.",
    )


@lru_cache(maxsize=256)
def _leaf(pem: str) -> Certificate | None:
    try:
        return read_certificate(certificates(pem)[0])
    except (ValueError, IndexError):  # only a Consul leader can have accepted it, and Envoy's rejection is a finding
        return None


def _expiry_problems(
    name: str, certificate: Certificate, gateways: tuple[str, ...], wall_s: float
) -> Iterator[Detection]:
    left_s = certificate.ends - wall_s
    if left_s < min(EXPIRY_WARNING_S, EXPIRY_WARNING_FRACTION * (certificate.ends - certificate.begins)):
        expiry_text = format_time(GoTime(int(certificate.ends)))
        problem = Problem(
            kind=InlineCertificateConfigEntry.KIND,
            name=name,
            severity=WARNING if left_s > 0 else CRITICAL,
            summary=f"The gateway certificate {name} {'expires' if left_s > 0 else 'expired'} at {expiry_text}.",
            services=gateways,
            action="Write a new certificate to the config entry.",
        )
        yield Detection(problem)
