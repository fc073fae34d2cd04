"""A server that has left can recover a cluster whose voters are lost, but cannot take over one that has a quorum."""

import asyncio

import pytest

from pyconsul_agent.ops.cluster.recovery.stopped_server import request_recovery
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.sim.env import make_env
from tests.sim.address_changes_support import IMAGE
from tests.sim.cluster_support import run_example

pytestmark = pytest.mark.heavy


async def leave(run, node):
    """Make a server leave, and return its Raft ID and address."""
    peer = (node.agent.node_id, f"{node.ip}:8300")
    await node.leave()
    await asyncio.sleep(5)
    return peer


def start_recovered(run, node, peers):
    request_recovery(make_env(run.world, node.host), DATA_DIR, dict(peers))
    node.start()


def test_recovery_keeps_the_writes_of_the_server_that_left_last():
    async def scenario(run):
        first, second, lost = run.cluster.servers
        peers = [await leave(run, first)]
        await run.put("client1", "key", "newest")
        peers.append(await leave(run, second))
        lost.kill()
        run.cluster.readdress({first.name: second.ip, second.name: first.ip})
        for node in (first, second):
            start_recovered(run, node, peers)
        await asyncio.sleep(30)
        assert await run.get(first.name, "key", "&consistent") == "newest"

    run_example(scenario, seed=1, **IMAGE)


@pytest.mark.parametrize("departed_count", [1, 2])
def test_recovered_servers_do_not_overwrite_a_running_cluster(departed_count):
    async def scenario(run):
        departed = run.cluster.servers[:departed_count]
        remaining = run.cluster.servers[departed_count:]
        peers = [await leave(run, node) for node in departed]
        await run.put("client1", "key", "later")
        for node in departed:
            start_recovered(run, node, peers)
        await asyncio.sleep(120)
        assert any(node.is_leader for node in remaining)
        for node in (*remaining, run.nodes["client1"]):
            assert await run.get(node.name, "key", "&consistent") == "later"
        assert not any(node.is_leader for node in departed)

    run_example(scenario, seed=1, **IMAGE)


def test_recovered_server_that_has_led_alone_does_not_overwrite_a_running_cluster():
    async def scenario(run):
        departed, *remaining = run.cluster.servers
        peer = await leave(run, departed)
        await run.put("client1", "key", "later")
        run.world.network.partition([[departed.host]])
        start_recovered(run, departed, [peer])
        await run.cluster.until("it leads", lambda: departed.is_leader, 30)
        run.world.network.heal()
        await run.alive(within_s=120)
        await asyncio.sleep(30)
        for node in remaining:
            assert await run.get(node.name, "key", "&consistent") == "later"

    run_example(scenario, seed=1, **IMAGE)
