"""A datacenter that WAN gossip has failed is called while its servers respond, and otherwise fails at once."""

import asyncio

import pytest

from pyconsul_agent.structs.member import MemberStatus
from tests.support.acl_cluster import ROOT, simulate

pytestmark = pytest.mark.heavy

REMOTE_READ = "GET /v1/catalog/nodes?dc=dc2"


async def start_datacenters(site, count):
    near = await site.server("near")
    flags = {"retry_join_wan": [near.node.ip], "tokens": {"replication": ROOT}}
    others = [await site.server(f"far{number}", datacenter=f"dc{number}", **flags) for number in range(2, count + 1)]
    return near, *others


async def until_gossip_fails(site, near):
    def has_failed():
        return any(member.status is MemberStatus.FAILED for member in near.node.server.wan_members())

    await site.cluster.until("a failed server", has_failed, 300)


@pytest.mark.parametrize("was_in_use", [True, False])
def test_datacenter_is_called_while_only_its_gossip_is_blocked(was_in_use):
    async def scenario(site):
        near, far = await start_datacenters(site, 2)
        if was_in_use:
            await near.ok(REMOTE_READ)
        network = site.world.network
        network.set_link("near", "far2", loss=1.0)
        network.block_port("near", "far2", 8302)
        network.block_port("far2", "near", 8302)
        await until_gossip_fails(site, near)
        await asyncio.sleep(0.1)
        await near.ok(REMOTE_READ)
        await near.ok("GET /v1/health/service/consul?dc=dc2&cached")
        await far.node.stop()
        async with asyncio.timeout(0.1):
            assert (await near.ask(REMOTE_READ)).status == 500
        far.node.start()
        await asyncio.sleep(20)
        await near.ok("GET /v1/status/leader?dc=dc2")

    simulate(scenario)


@pytest.mark.parametrize("fault", ["dead", "silent"])
def test_prepared_query_fails_over_at_once_from_a_failed_datacenter(fault):
    async def scenario(site):
        near, far, spare = await start_datacenters(site, 3)
        for api in (far, spare):
            await api.ok("PUT /v1/agent/service/register", {"Name": "web"})
        service = {"Service": "web", "Failover": {"Datacenters": ["dc2", "dc3"]}}
        await near.ok("POST /v1/query", {"Name": "web", "Service": service})
        assert (await near.ok("GET /v1/query/web/execute"))["Datacenter"] == "dc2"
        now = site.world.loop.time

        async def failover_s():
            started_at = now()
            assert (await near.ok("GET /v1/query/web/execute"))["Datacenter"] == "dc3"
            return now() - started_at

        far.node.kill(power_loss=fault == "silent")
        first = asyncio.create_task(failover_s())
        await until_gossip_fails(site, near)
        at_verdict_s = await failover_s()
        later_s = await failover_s()
        print(f"{fault}: first {await first:.3f} s, at gossip's verdict {at_verdict_s:.3f} s, later {later_s:.3f} s")
        assert at_verdict_s < (0.1 if fault == "dead" else 4.1)
        assert later_s < 0.1

    simulate(scenario)
