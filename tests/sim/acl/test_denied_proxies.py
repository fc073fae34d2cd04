"""A client agent denies a query for the proxies of an unreadable service, also if a subscription would serve it."""

import asyncio
import json
from unittest.mock import patch

import pytest

from conformance.dns.replies import packet
from pyconsul_agent.client.node import ClientNode
from pyconsul_agent.errors import TooManyCalls
from pyconsul_agent.wire import dns
from tests.sim.acl_support import NODES
from tests.support.acl_cluster import denial, rule, simulate

DENIED = (403, "Permission denied")
PROXIES = "GET /v1/health/connect/db"
PROXY = {
    "Node": "nas",
    "Address": "10.9.0.1",
    "Service": {
        "Service": "db-proxy",
        "Kind": "connect-proxy",
        "Port": 21000,
        "Proxy": {"DestinationServiceName": "db"},
    },
}
EVERY_SERVICE = NODES + rule("service_prefix", "", "read")
ALL_BUT_DB = EVERY_SERVICE + rule("service", "db", "deny")


@pytest.mark.parametrize("query", ["", "?cached", "?index=1", "?cached&index=1", "?cached&passing"])
def test_every_way_to_read_is_denied(query):
    async def scenario(site):
        client = await site.client(await site.server())
        await client.ok("PUT /v1/catalog/register", PROXY)
        token = await client.token(ALL_BUT_DB)
        for _ in range(2):
            assert denial(await client.said(PROXIES + query, token=token)) == DENIED

    simulate(scenario)


@pytest.mark.parametrize("token_ttl", ["1s", "1h"])
def test_watcher_is_denied_as_soon_as_a_server_takes_its_permission_away(token_ttl):
    async def scenario(site):
        server = await site.server()
        client = await site.client(server, acl={"token_ttl": token_ttl, "policy_ttl": token_ttl})
        await server.ok("PUT /v1/catalog/register", PROXY)
        token = await server.token(EVERY_SERVICE)
        first = await client.ask(f"{PROXIES}?cached", token=token)
        assert len(json.loads(first.body)) == 1
        watcher = asyncio.ensure_future(client.said(f"{PROXIES}?index={first.headers['x-consul-index']}", token=token))
        await asyncio.sleep(5)

        await server.change(token, ALL_BUT_DB)
        async with asyncio.timeout(2):
            assert denial(await watcher) == DENIED

        await server.change(token, EVERY_SERVICE)
        assert len(await client.ok(f"{PROXIES}?cached", token=token)) == 1

    simulate(scenario)


def test_permission_in_the_clients_datacenter_does_not_count_in_another():
    async def scenario(site):
        server = await site.server()
        await site.server("remote", datacenter="dc2", retry_join_wan=[server.node.ip])
        client = await site.client(server)
        policy = await server.ok("PUT /v1/acl/policy", {"Name": "dc1", "Rules": EVERY_SERVICE, "Datacenters": ["dc1"]})
        token = (await server.ok("PUT /v1/acl/token", {"Policies": [{"ID": policy["ID"]}]}))["SecretID"]
        assert await client.ok(f"{PROXIES}?cached", token=token) == []
        assert await client.ok(f"{PROXIES}?cached&dc=dc2") == []
        status, text = await client.said(f"{PROXIES}?cached&dc=dc2", token=token)
        assert status == 403 and "lacks permission 'service:read'" in text

    simulate(scenario)


def test_readable_service_without_proxies_keeps_its_subscription():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server)
        token = await server.token(EVERY_SERVICE)
        first = await client.ask(f"{PROXIES}?cached", token=token)
        assert (first.status, json.loads(first.body)) == (200, [])
        watcher = asyncio.ensure_future(client.ask(f"{PROXIES}?index={first.headers['x-consul-index']}", token=token))
        await asyncio.sleep(5)

        await server.ok("PUT /v1/catalog/register", PROXY)
        second = await watcher
        assert len(json.loads(second.body)) == 1
        assert second.headers["x-consul-query-backend"] == "streaming"

    simulate(scenario)


def test_cached_dns_keeps_its_answer_for_an_unreadable_service_during_an_outage():
    async def scenario(site):
        server = await site.server()
        await server.ok("PUT /v1/catalog/register", PROXY)
        token = await server.token(ALL_BUT_DB)
        client = await site.client(server, tokens={"default": token}, dns_config={"use_cache": True})
        lookup = packet({"name": "db.connect.consul.", "type": "A"})
        assert (await client.resolve(lookup)).rcode == dns.NXDOMAIN
        assert denial(await client.said(f"{PROXIES}?cached", token=token)) == DENIED

        server.node.kill()
        await asyncio.sleep(60)
        assert (await client.resolve(lookup)).rcode == dns.NXDOMAIN

    simulate(scenario)


@pytest.mark.parametrize("has_proxy", [True, False])
@pytest.mark.parametrize("first_interface", ["dns", "http"])
def test_answer_that_one_interface_has_cached_serves_the_other_during_an_outage(first_interface, has_proxy):
    async def scenario(site):
        server = await site.server()
        if has_proxy:
            await server.ok("PUT /v1/catalog/register", PROXY)
        token = await server.token(EVERY_SERVICE)
        client = await site.client(server, tokens={"default": token}, dns_config={"use_cache": True})
        lookup = packet({"name": "db.connect.consul.", "type": "A"})
        await (client.resolve(lookup) if first_interface == "dns" else client.ok(f"{PROXIES}?cached", token=token))

        server.node.kill()
        await asyncio.sleep(60)
        assert (await client.resolve(lookup)).rcode == (dns.NOERROR if has_proxy else dns.NXDOMAIN)
        assert len(await client.ok(f"{PROXIES}?cached", token=token)) == int(has_proxy)

    simulate(scenario)


def test_answer_is_cached_again_once_the_permission_is_granted():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server, acl={"token_ttl": "1h", "policy_ttl": "1h"})
        token = await server.token(ALL_BUT_DB)
        assert denial(await client.said(f"{PROXIES}?cached", token=token)) == DENIED

        await server.change(token, EVERY_SERVICE)
        await asyncio.sleep(1)
        server.node.kill()
        assert await client.ok(f"{PROXIES}?cached", token=token) == []

    simulate(scenario)


def test_watcher_of_an_empty_list_is_denied_when_it_loses_its_permission():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server, acl={"token_ttl": "1h", "policy_ttl": "1h"})
        token = await server.token(EVERY_SERVICE)
        first = await client.ask(f"{PROXIES}?cached", token=token)
        watcher = asyncio.ensure_future(client.said(f"{PROXIES}?index={first.headers['x-consul-index']}", token=token))
        await asyncio.sleep(5)

        await server.change(token, ALL_BUT_DB)
        async with asyncio.timeout(2):
            assert denial(await watcher) == DENIED
        assert denial(await client.said(f"{PROXIES}?cached", token=token)) == DENIED

    simulate(scenario)


def test_empty_lists_are_cached_although_the_rate_limit_is_exceeded():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server, limits={"rpc_rate": 1, "rpc_max_burst": 20})
        token = await server.token(EVERY_SERVICE)
        for cache_status in ("MISS", "HIT"):
            for number in range(40):
                reply = await client.ask(f"{PROXIES}{number}?cached", token=token)
                assert (reply.status, reply.headers.get("x-cache")) == (200, cache_status)

    simulate(scenario)


def test_denials_are_reported_although_the_rate_limit_is_exceeded():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server, limits={"rpc_rate": 1, "rpc_max_burst": 20})
        token = await server.token(ALL_BUT_DB)
        while (await client.ask("GET /v1/kv/other", token=token)).status != 429:
            continue
        assert (await client.ask(f"{PROXIES}?cached", token=token)).status in (403, 429)
        await asyncio.sleep(20)
        assert denial(await client.said(f"{PROXIES}?cached", token=token)) == DENIED

    simulate(scenario)


@pytest.mark.parametrize("may_read", [False, True])
def test_empty_list_that_no_server_could_confirm_is_cached_only_once_one_has(may_read):
    async def scenario(site):
        server = await site.server()
        client = await site.client(server)
        token = await server.token(EVERY_SERVICE if may_read else ALL_BUT_DB)
        with patch.object(ClientNode, "call_for_subscription", side_effect=TooManyCalls("rate limit exceeded")):
            replies = [await client.ask(f"{PROXIES}?cached", token=token) for _ in range(2)]
        expected = [(200, "MISS"), (200, "HIT")] if may_read else [(403, None)] * 2
        assert [(reply.status, reply.headers.get("x-cache")) for reply in replies] == expected

    simulate(scenario)
