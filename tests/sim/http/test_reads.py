"""Options that hold on every read route, at servers and at client agents."""

import asyncio

import pytest

from tests.support.acl_cluster import ROOT, simulate

REMOTE_REGISTRATION = {
    "Node": "far",
    "Address": "192.0.2.7",
    "TaggedAddresses": {"wan": "198.51.100.7"},
    "Service": {
        "Service": "web",
        "Address": "192.0.2.8",
        "Port": 80,
        "TaggedAddresses": {"wan": {"Address": "198.51.100.8", "Port": 8080}},
    },
}
LAN, WAN = ("192.0.2.7", "192.0.2.8", 80), ("198.51.100.7", "198.51.100.8", 8080)


def addresses(node, service):
    return node["Address"], service["Address"], service["Port"]


ROUTES = {
    "health/service/web": lambda rows: addresses(rows[0]["Node"], rows[0]["Service"]),
    "catalog/service/web": lambda rows: (rows[0]["Address"], rows[0]["ServiceAddress"], rows[0]["ServicePort"]),
    "catalog/node/far": lambda found: addresses(found["Node"], found["Services"]["web"]),
    "catalog/node-services/far": lambda found: addresses(found["Node"], found["Services"][0]),
    "query/q/execute": lambda found: addresses(found["Nodes"][0]["Node"], found["Nodes"][0]["Service"]),
}


async def fill(api):
    await api.ok("PUT /v1/catalog/register", REMOTE_REGISTRATION)
    await api.ok("POST /v1/query", {"Name": "q", "Service": {"Service": "web"}})


@pytest.mark.gate
def test_wan_addresses_are_translated_only_for_remote_datacenters():
    async def scenario(site):
        server = await site.server(translate_wan_addrs=True)
        joins = {"retry_join_wan": [server.node.ip], "tokens": {"replication": ROOT}}
        other = await site.server("other", datacenter="dc2", **joins)
        client = await site.client(server, translate_wan_addrs=True)
        await fill(server)
        await fill(other)
        for api, datacenter, expected in (
            (server, "dc2", WAN),
            (client, "dc2", WAN),
            (client, "dc1", LAN),
            (other, "dc1", LAN),
        ):
            for option in ("", "&stale", "&cached", "&index=1"):
                for route, extract in ROUTES.items():
                    assert extract(await api.ok(f"GET /v1/{route}?dc={datacenter}{option}")) == expected, (
                        route,
                        option,
                    )
            assert (await api.ok(f"GET /v1/catalog/nodes?dc={datacenter}&filter=Node==far"))[0]["Address"] == expected[
                0
            ]

    simulate(scenario)


NAMES = {"/v1/kv/": "key", "/v1/health/state/": "any", "/v1/config/": "service-defaults", "/v1/agent/service/": "own"}
NAMES |= {"/v1/session/info/": "11111111-2222-3333-4444-555555555555", "/v1/agent/connect/ca/leaf/": "web"}
NAMES |= {"/v1/connect/intentions/match": "?by=source&name=web", "/v1/coordinate/node/": "server"}
OF_THE_AGENT = ("/v1/agent/", "/v1/event/")
"""Routes that the servers do not answer."""
OF_THE_LEADER = ("/v1/peerings", "/v1/peering/")
"""Routes that ignore `stale`, because only the leader knows the state of a peering."""


def blocking_reads(api):
    """A request for every route that can block, ready for a parameter."""
    routes = api.node.agent._pipeline._table.routes
    paths = [
        route.pattern + NAMES.get(route.pattern, "web" * route.pattern.endswith("/"))
        for route in routes
        if route.blocking
    ]
    assert len(paths) > 35
    return [f"GET {path}{'&' if '?' in path else '?'}" for path in paths]


@pytest.mark.heavy_variants
@pytest.mark.parametrize("place", ["server", "client"])
def test_blocking_routes_honor_agent_wait_limits(place):
    limits = {"default_query_time": "4s", "max_query_time": "8s"}

    async def waited(api, line, first, wait):
        version = first.headers.get("x-consul-contenthash") or first.headers["x-consul-index"]
        started_at = asyncio.get_running_loop().time()
        await api.ask(f"{line}{'hash' if 'x-consul-contenthash' in first.headers else 'index'}={version}{wait}")
        return asyncio.get_running_loop().time() - started_at

    async def scenario(site):
        api = await site.server(
            connect={"enabled": True}, disable_coordinates=False, **(limits if place == "server" else {})
        )
        if place == "client":
            api = await site.client(api, connect={"enabled": True}, **limits)
        await api.ok("PUT /v1/agent/service/register", {"Name": "own"})
        await asyncio.sleep(60)
        firsts = {line: await api.ask(line) for line in blocking_reads(api)}
        lines = [line for line, first in firsts.items() if first.status in (200, 404) and "/coordinate/" not in line]
        lines = [line for line in lines if {"x-consul-index", "x-consul-contenthash"} & set(firsts[line].headers)]
        assert len(lines) > 30
        for wait, wanted_s in (
            ("", 4),
            ("&wait=2s", 2),
            ("&wait=1h", 8),
            ("&wait=1h&stale", 8),
            ("&wait=1h&cached", 8),
        ):
            durations = await asyncio.gather(
                *(waited(api, line, firsts[line], wait) for line in lines for _ in range(2))
            )
            out_of_range = {
                lines[position // 2]: elapsed_s
                for position, elapsed_s in enumerate(durations)
                if not wanted_s <= elapsed_s < wanted_s * 1.15
            }
            assert out_of_range == {}, wait

    simulate(scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("place", ["server", "client"])
def test_leaderless_routes_serve_only_stale_reads_within_max_stale(place):
    async def scenario(site):
        leader = await site.server(connect={"enabled": True})
        api = await site.agent("follower", server=True, retry_join=[leader.node.ip], connect={"enabled": True})
        if place == "client":
            api = await site.client(api)
        await fill(leader)
        await asyncio.sleep(1)
        lines = [line for line in blocking_reads(api) if not line[4:].startswith(OF_THE_AGENT + OF_THE_LEADER)]
        before = {line: (await api.ask(line)).status for line in lines}
        leader.node.kill()
        await asyncio.sleep(30)
        for option in ("stale", "max_stale=1h"):
            assert {line: (await api.ask(line + option)).status for line in lines} == before, option
        lines = [line for line in [*lines, "GET /v1/query/q/execute?"] if before.get(line, 200) in (200, 404)]
        for option in ("", "consistent", "max_stale=1s"):
            requests = [
                line for line in lines if option or "/internal/ui/" not in line
            ]  # the UI prefers old to nothing
            replies = dict(
                zip(requests, await asyncio.gather(*(api.said(line + option) for line in requests)), strict=True)
            )
            assert [line for line, (_, text) in replies.items() if "No cluster leader" not in text] == [], option

    simulate(scenario)


@pytest.mark.heavy
def test_rpc_timeout_does_not_interrupt_long_blocking_query():
    limits = {"max_query_time": "20m"}

    async def waited(api, line):
        index, started_at = (await api.ask(line)).headers["x-consul-index"], asyncio.get_running_loop().time()
        answer = await api.ask(f"{line}index={index}&wait=12m", timeout_s=1000)
        return answer.status, asyncio.get_running_loop().time() - started_at >= 720

    async def scenario(site):
        client = await site.client(await site.server(**limits), **limits)
        await client.ok("PUT /v1/kv/a", "1")
        lines = ("GET /v1/kv/a?", "GET /v1/catalog/services?cached&")
        assert await asyncio.gather(*(waited(client, line) for line in lines)) == [(200, True)] * 2

    simulate(scenario)
