"""Maintenance and deregistration work from any machine, with the caller's rights and in the caller's name."""

import asyncio
import json

import pytest

from pyconsul_agent.raft import replication
from tests.sim.enrollment_support import simulate
from tests.sim.oracle_support import HEARTBEAT_S, SETTINGS

ORDERS = "PUT /v1/operator/node/"


@pytest.fixture(autouse=True)
def few_heartbeats(monkeypatch):
    monkeypatch.setattr(replication, "HEARTBEAT_S", HEARTBEAT_S)


async def start(site):
    """Return a server and a client agent, which has the services web and db."""
    site.flags = SETTINGS
    server = await site.found()
    client = await site.join(await site.token())
    for name in ("web", "db"):
        await site.ok("PUT /v1/agent/service/register", {"Name": name}, at=client)
    return server, client


async def token_for(site, service):
    identity = {"ServiceIdentities": [{"ServiceName": service}]}
    token = await site.ok("PUT /v1/acl/token", identity)
    return token["SecretID"], token["AccessorID"]


async def count_passing(site, service):
    return len(await site.ok(f"GET /v1/health/service/{service}?passing"))


@pytest.mark.heavy
def test_drain_is_attributed_to_caller_and_outlives_token():
    async def scenario(site):
        _, client = await start(site)
        secret, accessor = await token_for(site, "web")
        for line in ("maintenance?node=n2&service=db&enable=true", "maintenance?node=n2&enable=true"):
            assert (await site.said(ORDERS + line, token=secret))[0] == 403
        assert (await site.said(f"{ORDERS}deregister?node=n2&service=db", token=secret))[0] == 403

        status, text = await site.said(
            f"{ORDERS}maintenance?node=n2&service=web&enable=true&reason=repair", token=secret
        )
        assert (status, json.loads(text)) == (200, {"ChangedBy": "agent", "Note": ""})
        assert (await site.ok("GET /v1/agent/checks", at=client))["_service_maintenance:web"]["Notes"] == "repair"
        rows = (await site.ok("GET /v1/changes?kind=check&service=web"))["Changes"]
        assert [(row["CheckID"], row["Actor"]) for row in rows] == [("_service_maintenance:web", accessor)]

        await site.ok(f"{ORDERS}maintenance?node=n2&enable=true")
        await site.ok(f"DELETE /v1/acl/token/{accessor}")
        await client.stop()
        await site.ok("PUT /v1/catalog/deregister", {"Node": "n2"})
        client.start()
        await site.serving(client)
        await asyncio.sleep(3)
        checks = {check["CheckID"] for check in await site.ok("GET /v1/health/node/n2")}
        assert checks == {"serfHealth", "_node_maintenance", "_service_maintenance:web"}

        await site.ok(f"{ORDERS}maintenance?node=n2&enable=false")
        assert (await count_passing(site, "web"), await count_passing(site, "db")) == (0, 1)
        await site.ok(f"{ORDERS}maintenance?node=n2&service=web&enable=false", at=client)
        assert await count_passing(site, "web") == 1
        await site.ok(f"{ORDERS}deregister?node=N2&service=web")
        assert list(await site.ok("GET /v1/agent/services", at=client)) == ["db"]
        assert await site.ok("GET /v1/catalog/service/web") == []

    simulate(scenario)


@pytest.mark.gate
def test_failed_operation_changes_nothing_and_reports_reason():
    async def scenario(site):
        _, client = await start(site)
        for line, expected in {
            "maintenance?node=n9&enable=true": (409, 'no node "n9"'),
            "maintenance?node=n2&service=&enable=true": (400, "Missing value for service"),
            "deregister?node=n1&service=consul": (409, "The leader maintains the service consul"),
            "deregister?node=n2&service=nope": (409, 'no service with the ID "nope"'),
        }.items():
            status, text = await site.said(ORDERS + line)
            assert (status, expected[1] in text) == (expected[0], True), text

        announce, client.agent.delegate.reports.on_operations = client.agent.delegate.reports.on_operations, None
        status, text = await site.said(f"{ORDERS}maintenance?node=n2&service=web&enable=true&reason=a+b")
        assert (status, text.partition("machine: ")[2]) == (409, "pyconsul maint -enable -service=web '-reason=a b'")
        announce()
        await asyncio.sleep(1)
        assert await count_passing(site, "web") == 1

        client.kill()
        await asyncio.sleep(30)
        assert (await site.said(f"{ORDERS}maintenance?node=n2&enable=true"))[0] == 409
        outcome = await site.ok(f"{ORDERS}deregister?node=n2&service=web")
        assert (outcome["ChangedBy"], "only the catalog" in outcome["Note"]) == ("catalog", True)
        assert await site.ok("GET /v1/catalog/service/web") == []

    simulate(scenario)
