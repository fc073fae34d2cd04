"""With `use_cache`, a prepared query follows its instances, and outlasts the servers."""

import asyncio

import pytest

from conformance.dns.replies import packet
from pyconsul_agent.agent.cache.reads import FETCH_PATIENCE_S
from pyconsul_agent.wire import dns
from tests.support.acl_cluster import ROOT, simulate


async def register(api, number, status):
    node = {"Node": f"db{number}", "Address": f"10.9.0.{number}", "Service": {"Service": "db", "Port": 5432}}
    await api.ok("PUT /v1/catalog/register", node | {"Check": {"Name": "up", "ServiceID": "db", "Status": status}})


async def resolve(api):
    """Return the reply's code, the last bytes of its addresses, and how long it took."""
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    reply = await api.resolve(packet({"name": "db.query.consul.", "type": "A"}))
    return reply.rcode, [record.data[0][-1] for record in reply.answers], loop.time() - started_at


async def start(site):
    server = await site.server()
    client = await site.client(server, dns_config={"use_cache": True}, tokens={"dns": ROOT})
    query = await server.ok("POST /v1/query", {"Name": "db", "Service": {"Service": "db"}})
    await register(server, 1, "passing")
    assert (await resolve(client))[:2] == (0, [1])
    return server, client, query["ID"]


def test_first_lookup_after_a_failover_or_a_deletion_shows_it():
    async def scenario(site):
        server, client, query_id = await start(site)
        await register(server, 1, "critical")
        await register(server, 2, "passing")
        await asyncio.sleep(2)
        assert (await resolve(client))[:2] == (0, [2])
        await server.ok(f"DELETE /v1/query/{query_id}")
        await asyncio.sleep(2)
        assert [(await resolve(client))[0] for _ in range(2)] == [dns.NXDOMAIN] * 2

    simulate(scenario)


def test_only_the_start_of_an_unanswered_fetch_delays_lookups():
    async def scenario(site):
        server, client, _ = await start(site)
        server.node.kill(power_loss=True)
        await asyncio.sleep(2)
        delays_s = [(await resolve(client))[2] for _ in range(5)]
        assert sum(delays_s) < FETCH_PATIENCE_S + 0.05

    simulate(scenario)


@pytest.mark.parametrize("is_silent", [False, True])
def test_last_result_outlasts_the_servers_and_comes_at_once_when_that_is_known(is_silent):
    async def scenario(site):
        server, client, _ = await start(site)
        server.node.kill(power_loss=is_silent)
        for _ in range(20):
            await asyncio.sleep(3)
            code, addresses, seconds = await resolve(client)
            assert (code, addresses) == (0, [1]) and seconds < FETCH_PATIENCE_S + 0.05
        assert seconds < 0.05
        server.node.start()
        await site.cluster.ready()
        await register(server, 1, "critical")
        await asyncio.sleep(40)
        await resolve(client)
        await asyncio.sleep(0.1)
        assert (await resolve(client))[1] == []

    simulate(scenario)
