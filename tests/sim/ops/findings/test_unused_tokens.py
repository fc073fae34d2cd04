"""An unknown token is a finding only at an agent that can use it."""

import asyncio

import pytest

from tests.support.acl_cluster import ROOT, simulate

pytestmark = pytest.mark.gate

UNKNOWN = "5b0e3a52-7c11-5f0a-9d55-0c6f1f1c2a77"


async def unknown_tokens(api):
    await asyncio.sleep(60)
    findings = (await api.ok("GET /v1/status/diagnosis"))["Findings"] or ()
    return [finding["Node"] for finding in findings if finding["Kind"] == "token-unknown"]


def test_replication_token_matters_only_at_the_servers_of_a_secondary():
    async def scenario(site):
        primary = await site.server(tokens={"replication": UNKNOWN})
        client = await site.client(primary, tokens={"replication": UNKNOWN})
        assert await unknown_tokens(primary) == await unknown_tokens(client) == []
        secondary = await site.server(
            "far", datacenter="dc2", retry_join_wan=[primary.node.ip], tokens={"replication": ROOT}
        )
        await secondary.ok("PUT /v1/agent/token/replication", {"Token": UNKNOWN})
        assert await unknown_tokens(secondary) == ["far"]

    simulate(scenario)


@pytest.mark.parametrize(("port", "count"), [(8600, 1), (-1, 0)])
def test_dns_token_matters_only_with_a_dns_port(port, count):
    async def scenario(site):
        server = await site.server(tokens={"dns": UNKNOWN}, ports={"dns": port})
        assert len(await unknown_tokens(server)) == count

    simulate(scenario)
