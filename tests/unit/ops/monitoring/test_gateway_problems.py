"""Gateways and routes that are not accepted, and their certificates, are problems."""

import pytest

from pyconsul_agent.ops.monitoring.problems import gateways
from pyconsul_agent.state.config_entry import entry_key
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.config_api_gateway import (
    APIGatewayConfigEntry,
    APIGatewayListener,
    APIGatewayTLSConfiguration,
    Condition,
    HTTPRouteConfigEntry,
    InlineCertificateConfigEntry,
    ResourceReference,
    Status,
)
from pyconsul_agent.tls.certificates import Certificate

DAY_S = 86_400


def detect(*entries, day=0):
    tables = Store().tables
    for entry in entries:
        tables.config_entries.put(entry_key(entry.KIND, entry.name), entry)
    return list(gateways.gateway_conditions(tables, lambda moment: moment <= day * DAY_S))


def test_unbound_route_is_attributed_to_rejected_gateway():
    not_accepted = Condition(type="Accepted", status="False", message="gateway references invalid certificates")
    no_conflict = Condition(type="Conflicted", status="False", message="listener has no route conflicts")
    unbound = Condition(type="Bound", status="False", reason="FailedToBind", resource=ResourceReference(name="edge"))
    gateway, route = detect(
        APIGatewayConfigEntry(name="edge", status=Status(conditions=(not_accepted, no_conflict))),
        HTTPRouteConfigEntry(name="shop", status=Status(conditions=(unbound,))),
    )
    assert (gateway.severity, gateway.details) == ("critical", (not_accepted.message,))
    assert route.causes == (gateway.subject,) and route.kind in gateway.row.explains


@pytest.mark.parametrize(("day", "severities"), [(70, []), (80, ["warning"]), (91, ["critical"])])
def test_certificate_in_use_is_reported_before_it_expires(monkeypatch, day, severities):
    monkeypatch.setattr(gateways, "_leaf", lambda pem: Certificate("shop", (), 0, 90 * DAY_S, True, False))
    tls = APIGatewayTLSConfiguration(certificates=(ResourceReference(kind="inline-certificate", name="shop"),))
    gateway = APIGatewayConfigEntry(name="edge", listeners=(APIGatewayListener(tls=tls),))
    certificates = [InlineCertificateConfigEntry(name=name) for name in ("shop", "unused")]
    assert [condition.severity for condition in detect(gateway, *certificates, day=day)] == severities
