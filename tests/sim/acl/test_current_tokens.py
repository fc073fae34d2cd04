"""Servers judge tokens by current data: during the replay of their log, and right after a token's creation."""

import asyncio
from contextlib import suppress
from unittest.mock import patch

import pytest

from pyconsul_agent.aio import inline
from pyconsul_agent.server.acl.startup import POLL_S
from pyconsul_agent.server.reads.catch_up import CatchUp
from pyconsul_agent.sim.http_client import NoAnswer
from tests.support.acl_cluster import API, ROOT, rule, simulate
from tests.support.slow_replay import ENTRY_COUNT, slow_replay

pytestmark = pytest.mark.gate

WEB = rule("service", "web", "write")
UNKNOWN = "00000000-1111-4000-8000-000000000000"


async def start_servers(site, **flags):
    """Start three servers, and return the leader and the followers."""
    flags |= {"server": True, "bootstrap_expect": 3, "retry_join": ["10.0.0.11"]}
    for number in range(3):
        await site.agent(f"server{number}", **flags)
    await site.cluster.ready()
    return [API(site.env.net, node) for node in sorted(site.cluster.servers, key=lambda node: not node.is_leader)]


async def registration_status(api, secret):
    return (await api.ask("PUT /v1/agent/service/register", {"Name": "web"}, token=secret)).status


async def outdate_snapshot(leader, server):
    """Give a server a snapshot and a long log. Return the status that each secret now deserves."""
    deleted, narrowed, widened = await leader.token(WEB), await leader.token(WEB), await leader.token("")
    await asyncio.sleep(1)
    await server.node.process.call(server.node.raft.take_snapshot)
    for _ in range(ENTRY_COUNT):
        await leader.ok("PUT /v1/kv/filler", "x")
    await leader.revoke(deleted)
    await leader.change(narrowed, "")
    await leader.change(widened, WEB)
    return {deleted: 403, narrowed: 403, widened: 200, await leader.token(WEB): 200}


async def statuses(api, secrets):
    results = await asyncio.gather(*(registration_status(api, secret) for secret in secrets))
    return dict(zip(secrets, results, strict=True))


async def restart(site, server, *, is_planned=False):
    await server.node.stop(for_restart=is_planned)
    server.node.start()
    await site.cluster.until("its start", lambda: server.node.running, 10)


@pytest.mark.parametrize("is_planned", [False, True])
def test_replaying_follower_asks_the_leader(is_planned):
    async def scenario(site):
        leader, follower, _ = await start_servers(site)
        expected = await outdate_snapshot(leader, follower)
        with slow_replay(10):
            await restart(site, follower, is_planned=is_planned)
            assert await statuses(follower, expected) == expected
            assert not follower.node.raft.has_caught_up

    simulate(scenario)


def test_replaying_leader_makes_its_applications_and_its_clients_wait():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server)
        expected = await outdate_snapshot(server, server)
        with slow_replay():
            await restart(site, server)
            assert await asyncio.gather(statuses(server, expected), statuses(client, expected)) == [expected] * 2

    simulate(scenario)


@pytest.mark.parametrize(("role", "timeout_s"), [("server", 60), ("server", 1), ("client", 60)])
def test_ttl_check_outlasts_the_wait_for_its_token_only_if_it_gets_updates(role, timeout_s):
    async def scenario(site):
        server = await site.server()
        api = server if role == "server" else await site.client(server, acl={"token_ttl": "1s"})
        await outdate_snapshot(server, server)
        for name in ("alive", "dead"):
            await api.ok("PUT /v1/agent/check/register", {"Name": name, "TTL": "4s"})
            await api.ok(f"PUT /v1/agent/check/pass/{name}")
        with slow_replay(8):
            await restart(site, server, is_planned=True)
            while not server.node.raft.has_caught_up:
                await asyncio.sleep(1)
                with suppress(NoAnswer):
                    await api.ask("PUT /v1/agent/check/pass/alive", timeout_s=timeout_s)
        assert [line.split()[-1] for line in site.log if "now critical" in line] == ["check=dead"]

    simulate(scenario)


def test_replaying_leader_starts_writes_in_the_order_of_their_arrival():
    async def scenario(site):
        server = await site.server()
        await outdate_snapshot(server, server)
        loop = site.world.loop
        started = []

        async def write(number):
            await server.node.server.tokens.resolve(ROOT)
            started.append(number)

        async def arrive_around_each_poll():
            for number in range(0, 600, 6):
                await asyncio.sleep(POLL_S)
                for offset in range(6):
                    loop.call_soon(inline.start, loop, write(number + offset))
                    await asyncio.sleep(0)
            await asyncio.sleep(1)

        with slow_replay():
            await restart(site, server, is_planned=True)
            await server.node.process.call(arrive_around_each_poll)
        assert started == list(range(600))

    simulate(scenario)


def test_updates_with_an_unknown_token_do_not_extend_a_ttl():
    async def scenario(site):
        client = await site.client(await site.server())
        await client.ok("PUT /v1/agent/check/register", {"Name": "job", "TTL": "2s", "Status": "passing"})
        assert (await client.ask("PUT /v1/agent/check/pass/job", token=UNKNOWN)).status == 403
        await asyncio.sleep(2)
        assert (await client.ok("GET /v1/agent/checks"))["job"]["Status"] == "critical"

    simulate(scenario)


@pytest.mark.parametrize("replicates_tokens", [False, True])
def test_replaying_server_of_a_secondary_datacenter_uses_no_old_copies(replicates_tokens):
    async def scenario(site):
        primary = await site.server()
        flags = {"acl": {"enable_token_replication": replicates_tokens}, "tokens": {"replication": ROOT}}
        secondary = await site.server("far", datacenter="dc2", retry_join_wan=[primary.node.ip], **flags)
        secret = await primary.token(WEB)
        await asyncio.sleep(5)
        await secondary.node.process.call(secondary.node.raft.take_snapshot)
        for _ in range(ENTRY_COUNT):
            await secondary.ok("PUT /v1/kv/filler", "x")
        await primary.change(secret, "")
        await asyncio.sleep(5)
        with slow_replay():
            await restart(site, secondary)
            assert await statuses(secondary, [secret, ROOT]) == {secret: 403, ROOT: 200}

    simulate(scenario)


def test_follower_has_not_caught_up_until_it_has_what_was_committed_during_its_replay():
    async def scenario(site):
        leader, follower, _ = await start_servers(site)
        secret = await leader.token(WEB)
        await outdate_snapshot(leader, follower)
        with slow_replay(10):
            await restart(site, follower)
            await asyncio.sleep(2)
            await asyncio.gather(*(leader.ok("PUT /v1/kv/filler", "x") for _ in range(ENTRY_COUNT)))
            await leader.revoke(secret)
            await site.cluster.until("its replay", lambda: follower.node.raft.has_caught_up, 30)
            assert await registration_status(follower, secret) == 403

    simulate(scenario)


def test_old_tables_serve_only_while_there_is_no_leader():
    async def scenario(site):
        leader, follower, _ = await start_servers(site, tokens={"agent_recovery": "recovery"})
        expected = await outdate_snapshot(leader, follower)
        deleted = next(iter(expected))
        site.cluster.isolate(follower.node)
        with slow_replay(10):
            await restart(site, follower)
            async with asyncio.timeout(0.1):
                await follower.ok("GET /v1/agent/self", token="recovery")
            async with asyncio.timeout(7.1):
                await follower.ok("GET /v1/agent/self")
                await follower.ok("GET /v1/agent/services", token=deleted)
            site.cluster.heal()
            await site.cluster.until("a leader", lambda: follower.node.raft.leader_address, 60)
            assert await statuses(follower, expected) == expected

    simulate(scenario)


def test_new_token_works_at_once_at_every_agent():
    async def scenario(site):
        leader, *followers = await start_servers(site)
        client = await site.client(leader)
        site.world.network.block_port(client.node.host, leader.node.host, 8300)
        await asyncio.sleep(10)
        for api in (*followers, client):
            assert await registration_status(api, await leader.token(WEB)) == 200
            for path in ("catalog/service/web?stale", "health/service/web?cached", "acl/token/self?stale"):
                await api.ok(f"GET /v1/{path}", token=await leader.token(WEB))

    simulate(scenario)


def test_token_that_is_created_during_a_catch_up_gets_the_next_one():
    async def scenario(site):
        leader, follower, _ = await start_servers(site)
        slow_link = {"latency_s": 0.2, "latency_s_max": 0.2}
        site.world.network.set_link(leader.node.host, follower.node.host, one_way=True, **slow_link)
        earlier = asyncio.create_task(registration_status(follower, UNKNOWN))
        await asyncio.sleep(0.05)
        assert await registration_status(follower, await leader.token(WEB)) == 200
        assert await earlier == 403

    simulate(scenario)


def test_unknown_secrets_share_a_short_catch_up_and_known_ones_need_none():
    async def scenario(site):
        leader, follower, _ = await start_servers(site)
        site.world.network.stall_connections(follower.node.host, leader.node.host, 8300)
        with patch.object(CatchUp, "_catch_up", autospec=True, side_effect=CatchUp._catch_up) as rounds:
            await follower.ok("GET /v1/agent/self")
            assert rounds.call_count == 0
            async with asyncio.timeout(2.1):
                results = await statuses(follower, [f"unknown-{number}" for number in range(50)])
        assert set(results.values()) == {403}
        assert rounds.call_count == 2

    simulate(scenario)
