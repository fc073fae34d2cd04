"""Callers at other agents do not notice a planned stop, and a retried blocking query keeps its `wait`."""

import asyncio
import itertools
import json

import pytest

from pyconsul_agent.server.membership.drain import HANDOVER_TIMEOUT_S, RELEASE_TIMEOUT_S
from tests.sim.cluster_support import another_leader, run_example
from tests.support.tiers import gated

LONGER_THAN_HOLD_S = 9


def now():
    return asyncio.get_running_loop().time()


async def index_of(run, key):
    return (await run.ask("client1", "GET", f"/v1/kv/{key}")).headers["x-consul-index"]


async def transfer(run):
    assert (await run.ask("client1", "POST", "/v1/operator/raft/transfer-leader")).status == 200


@pytest.mark.gate
@pytest.mark.parametrize("work", ["stop", "leave", "transfer"])
def test_writes_in_flight_all_succeed_once(work):
    async def scenario(run):
        leader = run.cluster.leader
        for node in run.nodes.values():
            if node is not leader:
                run.world.network.set_link(leader.host, node.host, latency_s=0.01)
        await run.put("client1", "warm", "up")
        await asyncio.sleep(2)  # the client agent finds the leader
        ends_at = now() + 0.6

        async def create_keys(agent, writer):
            for number in itertools.takewhile(lambda _: now() < ends_at, itertools.count()):
                await run.put(agent, f"{writer}/{number}?cas=0", "v")

        agents = ["client1", run.follower().name] * 3
        writers = asyncio.gather(*(create_keys(agent, writer) for writer, agent in enumerate(agents)))
        await asyncio.sleep(0.2)
        await {"stop": leader.stop, "leave": leader.leave, "transfer": lambda: transfer(run)}[work]()
        await writers
        assert run.cluster.leader not in (None, leader)

    run_example(scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("mode", gated(["stale", "consistent"], {"consistent"}))
def test_watcher_outlasts_a_rolling_restart(mode):
    async def scenario(run):
        await run.put("client1", "color", "blue")
        path = f"/v1/kv/color?raw&{mode}&index={await index_of(run, 'color')}"
        watcher = asyncio.ensure_future(run.ask("client1", "GET", path, timeout_s=300))
        for server in run.cluster.servers * 2:
            await asyncio.sleep(LONGER_THAN_HOLD_S)
            await server.stop()
            server.start()
        assert not watcher.done()
        await run.put("client1", "color", "red")
        assert (await watcher).body == b"red"

    run_example(scenario)


@pytest.mark.gate
def test_watcher_whose_wait_ends_at_a_stopping_leader_moves_to_another_server():
    async def scenario(run):
        client = run.nodes["client1"]
        server = run.nodes[client.agent.delegate.servers_to_call()[0].name]
        if not server.is_leader:
            node_id = (await run.json(server.name, "/v1/agent/self"))["Config"]["NodeID"]
            await run.ask(server.name, "POST", f"/v1/operator/raft/transfer-leader?id={node_id}")
        await run.put(server.name, "color", "blue")
        path = f"/v1/kv/color?raw&wait={LONGER_THAN_HOLD_S}s&index={await index_of(run, 'color')}"
        modes = ("", "&stale", "&consistent")
        watchers = asyncio.gather(*(run.ask("client1", "GET", path + mode, timeout_s=60) for mode in modes))
        await asyncio.sleep(LONGER_THAN_HOLD_S - 0.1)
        assert server.is_leader and client.agent.delegate.servers_to_call()[0].name == server.name

        client.process.stall(1.0)  # the stop waits for this caller
        await server.stop()
        assert [response.body for response in await watchers] == [b"blue"] * 3

    run_example(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("stall_s", [3, 6])
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_stall_during_a_restart_delays_reads_no_longer_than_it_lasts(role, stall_s):
    async def scenario(run):
        await run.put("client1", "color", "blue")
        stopped = run.cluster.leader
        await stopped.stop()
        leader = await another_leader(run, stopped)
        stalled = leader if role == "leader" else run.follower()
        stalled.process.stall(stall_s)
        resumes_at = now() + stall_s
        assert await run.get("client1", "color", "&consistent") == "blue"
        await run.put("client1", "color", "red")
        assert now() - resumes_at < 0.5

    run_example(scenario, performance={})


@pytest.mark.gate
def test_wait_does_not_start_again_when_leadership_moves():
    async def scenario(run):
        await run.put("client1", "color", "blue")
        path = f"/v1/kv/color?wait=32s&index={await index_of(run, 'color')}"
        started_at = now()
        watchers = asyncio.gather(*(run.ask(name, "GET", path, timeout_s=60) for name in run.nodes))
        for _ in range(3):
            await asyncio.sleep(5)
            await transfer(run)
        assert [response.status for response in await watchers] == [200] * 4
        assert 32 <= now() - started_at < 34.5

    run_example(scenario)


@pytest.mark.gate
def test_blocking_query_still_fails_without_a_leader():
    async def scenario(run):
        await run.put("client1", "color", "blue")
        path = f"/v1/kv/color?index={await index_of(run, 'color')}"
        watcher = asyncio.ensure_future(run.ask("client1", "GET", path, timeout_s=300))
        await asyncio.sleep(LONGER_THAN_HOLD_S)
        leader, follower = run.cluster.leader, run.follower()
        follower.kill()
        leader.kill()
        failed_at = now()
        assert (await watcher).status == 500
        assert now() - failed_at < 15

    run_example(scenario)


@pytest.mark.gate
def test_stop_is_quick_and_bounded_by_silent_peers():
    async def scenario(run):
        first = run.cluster.leader
        started_at = now()
        await first.stop()
        assert now() - started_at < 0.1
        second = await another_leader(run, first)
        first.start()
        await run.alive()
        await run.put("client1", "warm", "up")
        for node in run.nodes.values():
            if node is not second:
                node.process.pause()
        started_at = now()
        await second.stop()
        assert now() - started_at < HANDOVER_TIMEOUT_S + RELEASE_TIMEOUT_S + 0.5

    run_example(scenario)


@pytest.mark.gate
def test_reads_at_a_distant_leader_do_not_wait_for_heartbeats():
    async def scenario(run):
        leader = run.cluster.leader
        await run.put(leader.name, "color", "blue")
        for server in run.cluster.servers:
            if server is not leader:
                run.world.network.set_link(leader.host, server.host, latency_s=0.04, latency_sigma=0.02)
        durations_s = []
        for _ in range(120):
            started_at = now()
            assert await run.get(leader.name, "color") == "blue"
            durations_s.append(now() - started_at)
            await asyncio.sleep(0.023)
        assert max(durations_s[20:]) < 0.01

    run_example(scenario)


@pytest.mark.gate
def test_wait_on_an_empty_tree_ends_when_the_most_similar_key_changes():
    async def scenario(run):
        for key in ("config/shop/greeting", "config/billing/rate", "config/shop/tree/leaf"):
            await run.put("server1", key, "old")

        async def watch(prefix):
            path = f"/v1/kv/{prefix}?recurse"
            index = (await run.ask("client1", "GET", path)).headers["x-consul-index"]
            return await run.ask("client1", "GET", f"{path}&index={index}&wait=20s", timeout_s=30)

        empty, filled = (asyncio.ensure_future(watch(prefix)) for prefix in ("config/shop,dev/", "config/shop/tree/"))
        await asyncio.sleep(1)
        await run.put("server1", "config/billing/rate", "new")
        await asyncio.sleep(1)
        assert not empty.done()
        await run.put("server1", "config/shop/greeting", "new")
        await asyncio.sleep(1)
        assert empty.result().status == 404
        assert not filled.done()
        assert len(json.loads((await filled).body)) == 1

    run_example(scenario)
