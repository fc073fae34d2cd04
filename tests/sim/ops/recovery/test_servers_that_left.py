"""A server that has left can recover a cluster whose voters are lost, but cannot take over one that has a quorum."""

import asyncio
import copy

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


async def recover_and_write(run, nodes, peers):
    """Recover these servers, and make their log longer than the original one."""
    for node in nodes:
        start_recovered(run, node, peers)
    await run.cluster.until("one of them leads", lambda: any(node.is_leader for node in nodes), 30)
    for _ in range(30):
        await run.put(nodes[0].name, "key", "recovered")


async def fork_behind_a_partition(run, departed_count):
    """Recover servers that left while they are cut off from the running cluster. Return both groups of servers."""
    departed = run.cluster.servers[:departed_count]
    remaining = run.cluster.servers[departed_count:]
    peers = [await leave(run, node) for node in departed]
    await run.put("client1", "key", "original")
    for node in departed:
        for other in (*remaining, run.nodes["client1"]):
            run.world.network.cut(node.host, other.host)
    await recover_and_write(run, departed, peers)
    return departed, remaining


async def heal(run):
    run.world.network.heal()
    await run.alive(within_s=120)
    await asyncio.sleep(5)


async def restart(nodes):
    for node in nodes:
        node.kill()
    await asyncio.sleep(1)
    for node in nodes:
        node.start()
    await asyncio.sleep(10)


async def assert_serve(run, nodes, value):
    for node in nodes:
        assert await run.get(node.name, "key", "&consistent") == value


async def critical_findings(run):
    findings = (await run.json("client1", "/v1/status/diagnosis"))["Findings"]
    return {finding["Kind"] for finding in findings if finding["Severity"] == "critical"}


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("departed_count", [1, 2])
def test_recovered_servers_yield_to_a_cluster_that_kept_its_leader(departed_count, seed):
    async def scenario(run):
        departed, remaining = await fork_behind_a_partition(run, departed_count)
        logs = [dict(node.host.disk.store["raft"].log) for node in departed]
        term = remaining[0].raft.term
        await heal(run)
        assert all(node.raft.is_stray and not node.is_leader for node in departed)
        assert remaining[0].raft.term == term
        await assert_serve(run, [*remaining, run.nodes["client1"]], "original")
        assert await run.get("client1", "key", "&stale") == "original"

        await restart(run.cluster.servers)
        assert all(node.raft.is_stray and not node.is_leader for node in departed)
        await assert_serve(run, [*remaining, run.nodes["client1"]], "original")
        assert "stray-server" in await critical_findings(run)
        for node, log in zip(departed, logs, strict=True):
            assert log.items() <= node.host.disk.store["raft"].log.items()

        for node in departed:  # as the finding advises
            node.kill()
            del node.host.disk.store["raft"]
        await restart(departed)
        await assert_serve(run, departed, "original")

    run_example(scenario, seed=seed, **IMAGE)


@pytest.mark.parametrize("departed_count", [1, 2])
def test_cluster_that_restarted_since_a_needless_recovery_keeps_its_log(departed_count):
    async def scenario(run):
        departed, remaining = await fork_behind_a_partition(run, departed_count)
        await restart(remaining)
        while departed[0].raft.term <= remaining[0].raft.term + 1:  # Raft alone would prefer the higher term
            await restart(departed)
        await heal(run)
        await restart(remaining)
        await assert_serve(run, remaining, "original")
        await assert_serve(run, departed, "recovered")
        assert "foreign-log" in await critical_findings(run)

    run_example(scenario, seed=1, **IMAGE)


@pytest.mark.parametrize("recovered_count", [1, 2])
def test_lost_voter_that_returns_neither_stops_nor_overwrites_the_recovered_cluster(recovered_count):
    async def scenario(run):
        *departed, lost = run.cluster.servers
        peers = [await leave(run, node) for node in departed]
        await run.put("client1", "key", "original")
        lost.kill()
        recovered = departed[:recovered_count]
        await recover_and_write(run, recovered, peers[:recovered_count])
        for restarted in ([lost], [lost], recovered):
            await restart(restarted)
            await assert_serve(run, recovered, "recovered")
            await assert_serve(run, [lost], "original")
        assert "foreign-log" in await critical_findings(run)

    run_example(scenario, seed=1, **IMAGE)


def test_voter_that_is_reverted_to_its_time_as_the_sole_voter_rejoins():
    async def scenario(run):
        *others, reverted = run.cluster.servers
        for node in others:
            await leave(run, node)
        old_disk = copy.deepcopy(reverted.host.disk.store["raft"])
        for node in others:
            node.start()
        await asyncio.sleep(30)
        for _ in range(30):
            await run.put("client1", "key", "later")
        reverted.kill()
        await run.cluster.until("another leader", lambda: any(node.is_leader for node in others), 10)
        reverted.host.disk.store["raft"] = old_disk
        reverted.start()
        await asyncio.sleep(15)
        assert not reverted.is_leader
        assert not reverted.raft.is_stray
        await assert_serve(run, [*others, run.nodes["client1"]], "later")

    run_example(scenario, seed=1, **IMAGE)
