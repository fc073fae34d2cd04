"""A leader that cannot commit, or that nobody can connect to, gives way; and nothing else causes an election."""

import asyncio
import math

import pytest

from pyconsul_agent.sim.http_client import NoAnswer
from tests.sim.cluster_support import run_example

DEFAULT_TIMING = {"performance": {"raft_multiplier": 5}}
RPC_PORT = 8300


async def first_write_s(run, node):
    """Return how long it takes until a write through this agent succeeds."""
    started_at = run.world.loop.time()
    while run.world.loop.time() < started_at + 60:
        try:
            if (await run.ask(node.name, "PUT", "/v1/kv/key", b"1", timeout_s=1.0)).status == 200:
                break
        except NoAnswer:
            continue
        await asyncio.sleep(0.1)
    return run.world.loop.time() - started_at


def record_elections(run):
    """Return a list that collects the names of those who are elected from now on."""
    leaders = []
    run.cluster.probes.elected.append(lambda node, term: leaders.append(node.name))
    return leaders


async def write_for(run, duration_s, writers):
    """Write through the client agent without a pause; every write must succeed."""
    until = run.world.loop.time() + duration_s

    async def write(key):
        while run.world.loop.time() < until:
            await run.put("client1", key, str(run.world.loop.time()))

    await asyncio.gather(*(write(f"key{number}") for number in range(writers)))


@pytest.mark.heavy
def test_writes_resume_within_10s_of_leader_disk_hang():
    async def scenario(run):
        leader, elections = run.cluster.leader, record_elections(run)
        leader.host.disk.sync_delay_s = math.inf
        delays = await asyncio.gather(*(first_write_s(run, node) for node in run.nodes.values()))
        assert max(delays) < 10
        await asyncio.sleep(40)
        await run.put(leader.name, "later", "through the hung server")
        assert await run.get(leader.name, "later", "&stale") == "through the hung server"
        leader.host.disk.sync_delay_s = 0.0
        await run.equal()
        assert len(elections) == 1

    run_example(scenario, **DEFAULT_TIMING)


@pytest.mark.gate
def test_write_blocked_on_hung_disk_ends_on_handover():
    async def scenario(run):
        leader = run.cluster.leader
        leader.host.disk.sync_delay_s = math.inf
        answer = await run.ask(leader.name, "PUT", "/v1/kv/key", b"1", timeout_s=6)
        assert (answer.status, b"leadership lost while committing log" in answer.body) == (500, True)
        leader.host.disk.sync_delay_s = 0.0

    run_example(scenario, **DEFAULT_TIMING)


@pytest.mark.gate
def test_leader_with_slow_disk_hands_over_once():
    async def scenario(run):
        leader, elections = run.cluster.leader, record_elections(run)
        leader.host.disk.sync_delay_s = 2.0
        for _ in range(10):
            await run.ask("client1", "PUT", "/v1/kv/key", b"1")
        assert len(elections) == 1
        assert await first_write_s(run, run.nodes["client1"]) < 0.5
        leader.host.disk.sync_delay_s = 0.0

    run_example(scenario, **DEFAULT_TIMING)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("leader_s", "followers_s"), [(0.5, (0.5, 0.5)), (2.0, (2.0, 2.0)), (2.0, (2.0, 0.0)), (0.4, (0.0, 0.0))]
)
def test_slow_disks_cause_election_only_with_faster_quorum(leader_s, followers_s):
    async def scenario(run):
        await asyncio.sleep(3)
        leader, elections = run.cluster.leader, record_elections(run)
        followers = [node for node in run.cluster.servers if node is not leader]
        for node, delay_s in zip((leader, *followers), (leader_s, *followers_s), strict=True):
            node.host.disk.sync_delay_s = delay_s
        await write_for(run, 25, writers=3)
        assert elections == []
        for node in run.cluster.servers:
            node.host.disk.sync_delay_s = 0.0

    run_example(scenario)


@pytest.mark.gate
def test_three_second_disk_pause_causes_no_election():
    async def scenario(run):
        disk, elections = run.cluster.leader.host.disk, record_elections(run)
        for _ in range(3):
            disk.sync_delay_s = math.inf
            run.world.loop.call_later(3.0, disk.clear_faults)
            await run.put("client1", "key", "paused")
            await run.put("client1", "key", "quick")
        assert elections == []

    run_example(scenario)


@pytest.mark.heavy
def test_watcher_on_follower_with_hung_disk_sees_changes():
    async def scenario(run):
        await run.put("client1", "key", "old")
        for server in run.cluster.servers:  # the client agent uses one of them
            if server.is_leader:
                await server.process.call(server.raft.transfer_leadership)
                await run.cluster.ready()
            index = (await run.ask("client1", "GET", "/v1/kv/key")).headers["x-consul-index"]
            path = f"/v1/kv/key?raw&stale&index={index}"
            watch = asyncio.create_task(run.ask("client1", "GET", path, timeout_s=12))
            server.host.disk.sync_delay_s = math.inf
            await run.put(run.cluster.leader.name, "key", server.name)
            assert (await watch).body.decode() == server.name
            server.host.disk.sync_delay_s = 0.0
            await run.equal()

    run_example(scenario)


@pytest.mark.heavy
def test_unreachable_leader_hands_over():
    async def scenario(run):
        leader, elections = run.cluster.leader, record_elections(run)
        other_nodes = [node for node in run.nodes.values() if node is not leader]
        for node in other_nodes:
            run.world.network.block_port(node.host, leader.host, RPC_PORT)
        assert max(await asyncio.gather(*(first_write_s(run, node) for node in other_nodes))) < 15
        await asyncio.sleep(30)
        assert len(elections) == 1
        run.world.network.heal()

    run_example(scenario, **DEFAULT_TIMING)


@pytest.mark.heavy
def test_one_disconnected_follower_does_not_depose_leader():
    async def scenario(run):
        elections = record_elections(run)
        run.world.network.block_port(run.follower().host, run.cluster.leader.host, RPC_PORT)
        await asyncio.sleep(30)
        assert elections == []
        run.world.network.heal()

    run_example(scenario)
