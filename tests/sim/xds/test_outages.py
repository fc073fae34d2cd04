"""An Envoy that starts while the servers are down gets what its agent knows, and only with its own token's rights."""

import asyncio

import pytest

from pyconsul_agent.wire import xds
from tests.sim.xds_support import ON, PUBLIC, REGISTER, SIDECAR, open_subscription, web
from tests.support.acl_cluster import ROOT, rule, simulate

pytestmark = pytest.mark.gate

UPSTREAMS = [
    {"DestinationName": "db", "LocalBindPort": 9191},
    {"DestinationType": "prepared_query", "DestinationName": "nearest", "LocalBindPort": 9192},
]
PROXIES = {
    SIDECAR: web(Upstreams=UPSTREAMS),
    "mesh": {"Name": "mesh", "Kind": "mesh-gateway", "Port": 8443},
    "egress": {"Name": "egress", "Kind": "terminating-gateway", "Port": 8444},
    "edge": {"Name": "edge", "Kind": "ingress-gateway"},
}
WEB_RULES = (
    rule("service_prefix", "web", "write") + rule("service_prefix", "", "read") + rule("node_prefix", "", "read")
)


async def start(site):
    server = await site.server(**ON)
    client = await site.client(server, **ON)
    await server.ok("POST /v1/query", {"Name": "nearest", "Service": {"Service": "db"}})
    await server.ok("PUT /v1/config", {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "old"}]})
    listeners = [{"Port": 8080, "Services": [{"Name": "web"}]}]
    await server.ok("PUT /v1/config", {"Kind": "ingress-gateway", "Name": "edge", "Listeners": listeners})
    return server, client


async def listeners_of(site, client, proxy=SIDECAR, token=ROOT):
    async with open_subscription(site, client, proxy=proxy, token=token) as stream:
        await asyncio.sleep(15)
        return set(stream.held)


@pytest.mark.parametrize("history", ["never ran", "ran an hour ago", "registers again"])
@pytest.mark.parametrize("proxy", PROXIES)
def test_proxy_that_starts_during_an_outage_is_served_as_after_it(proxy, history):
    async def scenario(site):
        server, client = await start(site)
        await client.ok(REGISTER, PROXIES[proxy])
        await asyncio.sleep(5)
        if history != "never ran":
            assert await listeners_of(site, client, proxy)
        if history == "ran an hour ago" and proxy == SIDECAR:
            await asyncio.sleep(1300)  # unused subscriptions have ended by then
        server.node.kill()
        await asyncio.sleep(60)
        if history == "registers again":
            await client.ok(REGISTER, PROXIES[proxy])
        during_outage = await listeners_of(site, client, proxy)
        server.node.start()
        await asyncio.sleep(60)
        assert during_outage == await listeners_of(site, client, proxy)
        assert len(during_outage) == (3 if proxy == SIDECAR else 1)

    simulate(scenario)


def test_only_the_token_that_read_the_data_gets_it():
    async def scenario(site):
        server, client = await start(site)
        envoys, others, unrelated = [await server.token(rules) for rules in (WEB_RULES, WEB_RULES, "")]
        await client.ok(REGISTER, web())
        for token in (others, unrelated):
            await client.ok("GET /v1/agent/services", token=token)  # the agent now knows it
        assert await listeners_of(site, client, token=envoys) == {PUBLIC}
        server.node.kill()
        await asyncio.sleep(60)
        assert await listeners_of(site, client, token=envoys) == {PUBLIC}
        assert await listeners_of(site, client, token=others) == set()
        async with open_subscription(site, client, token=unrelated, kind=xds.CLUSTERS) as stream:
            assert (stream.status[0], stream.held) == (7, {})

    simulate(scenario)


def test_agent_reads_only_for_registered_proxies_without_an_envoy_and_logs_no_warning_for_them():
    def standby_count():
        return sum(task.get_name() == f"standby {SIDECAR}" for task in asyncio.all_tasks())

    async def scenario(site):
        server, client = await start(site)
        narrow_token = await server.token(rule("service_prefix", "web", "write"))
        await client.ok(REGISTER, PROXIES[SIDECAR], token=narrow_token)
        await asyncio.sleep(30)
        assert standby_count() == 1
        assert not [line for line in site.log if "WARN" in line and "for a proxy" in line]
        async with open_subscription(site, client):
            assert standby_count() == 0
        assert standby_count() == 1
        await client.ok("PUT /v1/agent/service/deregister/web")
        await asyncio.sleep(1)
        assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("standby ")]

    simulate(scenario)
