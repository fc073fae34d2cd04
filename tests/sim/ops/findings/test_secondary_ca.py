"""A secondary datacenter without Connect's CA is critical only while something needs one."""

import asyncio

import pytest

from pyconsul_agent.sim.certificates import enable_tls
from tests.support.acl_cluster import ROOT, simulate

pytestmark = pytest.mark.gate

NATIVE = {"Name": "web", "Port": 80, "Connect": {"Native": True}}
SIDECAR = {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}}
GATEWAY = {"Name": "web", "Kind": "mesh-gateway", "Port": 8443}


async def critical_kinds(api):
    await asyncio.sleep(30)
    findings = (await api.ok("GET /v1/status/diagnosis"))["Findings"] or ()
    return [finding["Kind"] for finding in findings if finding["Severity"] == "critical"]


async def start_secondary(site):
    primary = await site.server(connect={"enabled": False})
    return await site.server(
        "far",
        datacenter="dc2",
        retry_join_wan=[primary.node.ip],
        acl={"enable_token_replication": True},
        tokens={"replication": ROOT},
    )


@pytest.mark.parametrize("service", [NATIVE, SIDECAR, GATEWAY])
def test_missing_ca_is_critical_while_a_mesh_service_is_registered(service):
    async def scenario(site):
        secondary = await start_secondary(site)
        await asyncio.sleep(20)
        await secondary.ok("PUT /v1/agent/service/register", {"Name": "plain", "Port": 81})
        assert await critical_kinds(secondary) == []
        await secondary.ok("PUT /v1/agent/service/register", service)
        assert await critical_kinds(secondary) == ["connect-ca-missing"]
        await secondary.ok("PUT /v1/agent/service/deregister/web")
        assert await critical_kinds(secondary) == []

    simulate(scenario)


def test_missing_ca_is_critical_for_auto_encrypt():
    async def scenario(site):
        secondary = await start_secondary(site)
        assert await critical_kinds(secondary) == []
        for node in site.cluster.servers:
            await node.stop()
        enable_tls(site.cluster)
        secondary.node.flags["auto_encrypt"] = {"allow_tls": True}
        secondary.node.start()
        await asyncio.sleep(20)
        assert "connect-ca-missing" in await critical_kinds(secondary)

    simulate(scenario)
