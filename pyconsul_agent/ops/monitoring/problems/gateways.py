"""Derives the conditions of API gateways, their routes and their certificates from the config entries. Does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any

from pyconsul_agent.ops.monitoring.condition import Condition
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.config_entry import entry_key
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.structs.api_gateway_rules import route_services
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.config_api_gateway import (
    APIGatewayConfigEntry,
    InlineCertificateConfigEntry,
)
from pyconsul_agent.structs.config_api_gateway import (
    Condition as StatusCondition,
)
from pyconsul_agent.structs.diagnosis import CRITICAL, WARNING
from pyconsul_agent.tls.certificates import Certificate, read_certificate
from pyconsul_agent.tls.pem import certificates
from pyconsul_agent.wire.go.gotime import format_time

ROUTE_KINDS = ("http-route", "tcp-route")
EXPIRY_WARNING_S, EXPIRY_WARNING_FRACTION = 14 * 86_400.0, 0.2
"""A certificate is reported this long before it expires, or with this share of its lifetime left if that is shorter."""


def gateway_conditions(tables: Tables, has_passed: Callable[[float], bool]) -> Iterator[Condition]:
    """Yield the gateways and routes that are not accepted, and the certificates in use that are about to expire.

    `has_passed` returns whether a Unix time has passed.
    """
    gateways_by_cert: dict[str, set[str]] = {}
    for gateway in _entries_of_kind(tables, APIGatewayConfigEntry.KIND):
        for listener in gateway.listeners or ():
            for reference in listener.tls.certificates or ():
                if reference.kind == InlineCertificateConfigEntry.KIND:
                    gateways_by_cert.setdefault(reference.name, set()).add(gateway.name)
        if unmet_conditions := _unmet_conditions(gateway):
            yield _refusal(gateway, "API gateway", unmet_conditions, (gateway.name,))
    for route in (route for kind in ROUTE_KINDS for route in _entries_of_kind(tables, kind)):
        if unmet_conditions := _unmet_conditions(route):
            is_unused = all(condition.reason == "GatewayNotFound" for condition in unmet_conditions)
            services = tuple(sorted({service.name for service in route_services(route)}))
            refusal = _refusal(route, "Route", unmet_conditions, services)
            gateways = tuple(
                unmet.resource.name for unmet in unmet_conditions if unmet.type == "Bound" and unmet.resource
            )
            if len(gateways) == len(unmet_conditions):  # the route itself is valid
                refusal = replace(refusal, causes=gateways)
            yield replace(refusal, level=WARNING) if is_unused else refusal
    for entry in _entries_of_kind(tables, InlineCertificateConfigEntry.KIND):
        if entry.name in gateways_by_cert and (certificate := _leaf(entry.certificate)):
            yield from _expiry(entry.name, certificate, tuple(sorted(gateways_by_cert[entry.name])), has_passed)


def _entries_of_kind(tables: Tables, kind: str) -> list[Any]:
    return tables.config_entries.scan(entry_key(kind, ""))


def _unmet_conditions(entry: Any) -> list[StatusCondition]:
    conditions = entry.status.conditions or ()
    return [condition for condition in conditions if (condition.status == "True") == (condition.type == "Conflicted")]


def _refusal(entry: Any, noun: str, unmet_conditions: list[StatusCondition], services: tuple[str, ...]) -> Condition:
    summary = f"{noun} {entry.name} is not served as configured."
    details = tuple(dict.fromkeys(condition.message for condition in unmet_conditions))
    return Condition(
        f"{entry.KIND}-refused", "", summary, entry.name, name=entry.name, details=details, services=services
    )


@lru_cache(maxsize=256)
def _leaf(pem: str) -> Certificate | None:
    try:
        return read_certificate(certificates(pem)[0])
    except ValueError, IndexError:  # only a Consul leader can have accepted it, and Envoy's rejection is a finding
        return None


def _expiry(
    name: str, certificate: Certificate, gateways: tuple[str, ...], has_passed: Callable[[float], bool]
) -> Iterator[Condition]:
    warning_s = min(EXPIRY_WARNING_S, EXPIRY_WARNING_FRACTION * (certificate.ends - certificate.begins))
    if has_passed(certificate.ends - warning_s):
        has_expired = has_passed(certificate.ends)
        expiry_text = format_time(GoTime(int(certificate.ends)))
        summary = f"The gateway certificate {name} {'expired' if has_expired else 'expires'} at {expiry_text}."
        level = CRITICAL if has_expired else WARNING
        yield Condition("gateway-certificate-expiring", "", summary, name, level, name=name, services=gateways)
