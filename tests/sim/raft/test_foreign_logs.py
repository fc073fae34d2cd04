"""The logs of two clusters never mix, and a server never votes on what it has lost."""

import asyncio

import pytest

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.raft import LogState, Suffrage
from tests.sim.cluster_support import FAST, run_example


def raft_disk(node):
    return node.host.disk.store["raft"]


def voter_ids(node):
    return {server.id for server in node.raft.configuration()[0].servers if server.suffrage == Suffrage.VOTER}


async def findings_at(run, name):
    return {
        (finding["Kind"], finding["Node"]) for finding in (await run.json(name, "/v1/status/diagnosis"))["Findings"]
    }


async def found_another_cluster(run, *, restarts=0, **flags):
    """Start a server that founds its own cluster, and write more to it than the example cluster has."""
    stray = run.cluster.add("stray", "10.0.0.99", server=True, bootstrap=True, **FAST, **flags)
    for _ in range(restarts + 1):
        await stray.stop()
        stray.start()
        await run.cluster.until("its own leader", lambda: stray.is_leader and stray.server._leader.ready, 10)
    for number in range(40):
        await run.put("stray", f"local/{number}", "stray")
    return stray


@pytest.mark.heavy
@pytest.mark.parametrize("restarts", [0, 3], ids=["the same term", "a higher term"])
def test_stray_founder_stays_isolated_across_restart(restarts):
    async def scenario(run):
        await run.put("client1", "key", "ours")
        leader, term = run.cluster.leader, run.cluster.leader.raft.term
        stray = await found_another_cluster(run, restarts=restarts)
        await run.ask("stray", "PUT", "/v1/agent/join/10.0.0.11")
        await run.cluster.until("it gives way", lambda: stray.raft.is_stray, 3)
        await asyncio.sleep(25)
        assert (leader.is_leader, leader.raft.term, len(voter_ids(leader))) == (True, term, 3)
        assert leader.raft.foreign_servers() == [stray.agent.node_id]
        findings = await findings_at(run, "client1")
        assert {("stray-server", "stray"), ("foreign-log", "stray")} <= findings
        assert {node for _, node in findings} <= {"stray", ""}

        await stray.stop()
        run.cluster.isolate(stray)
        stray.start()
        await asyncio.sleep(5)
        assert not stray.is_leader
        diagnosis = await run.json("stray", "/v1/status/diagnosis")
        assert "log belongs to another cluster" in diagnosis["Reason"]
        run.world.network.heal()
        await run.ask("stray", "PUT", "/v1/agent/join/10.0.0.11")
        await run.alive()
        router = run.nodes["client1"].agent.delegate._router
        for query in ("", "&stale"):
            while router.first().name != "stray":
                router._list.mark_failed(router.first())
            assert await run.get("client1", "key", query) == "ours"
        assert (await run.get("client1", "local/0")).status == 404
        await run.equal("server1", "server2", "server3")

    run_example(scenario)


@pytest.mark.gate
def test_stray_founder_joins_after_raft_directory_is_deleted():
    async def scenario(run):
        stray = await found_another_cluster(run)
        await run.ask("stray", "PUT", "/v1/agent/join/10.0.0.11")
        await run.cluster.until("it gives way", lambda: stray.raft.is_stray, 3)
        await stray.stop()
        del stray.host.disk.store["raft"]
        stray.flags |= {"bootstrap": False, "retry_join": ["10.0.0.11"]}
        stray.start()
        await run.cluster.until("its vote", lambda: len(voter_ids(run.cluster.leader)) == 4, 20)
        await run.equal()
        assert run.cluster.leader.raft.foreign_servers() == []

    run_example(scenario)


@pytest.mark.heavy
def test_foreign_log_without_log_id_is_rejected():
    async def scenario(run):
        stray = await found_another_cluster(run)
        await stray.stop()
        # As a release without log IDs left it, on a server that cannot lead alone.
        disk, leader = raft_disk(stray), run.cluster.leader
        disk.hard_state = replace(disk.hard_state, log_id=b"")
        disk.log[1] = replace(disk.log[1], data=raft_disk(leader).log[1].data)
        entries = dict(disk.log)
        stray.flags |= {"bootstrap": False, "retry_join": ["10.0.0.11"]}
        stray.start()
        await asyncio.sleep(25)
        assert leader.raft.foreign_servers() == [stray.agent.node_id]
        assert {node for kind, node in await findings_at(run, "client1") if kind == "foreign-log"} == {"stray"}
        assert (len(voter_ids(leader)), disk.log, disk.hard_state.log_id) == (3, entries, b"")

    run_example(scenario)


@pytest.mark.gate
def test_upgraded_cluster_gets_log_id_once_all_servers_are_up():
    async def scenario(run):
        leader = run.cluster.leader
        await run.equal()
        for node in run.cluster.servers:
            await node.process.call(node.raft.take_snapshot)
        for node in run.cluster.servers:
            node.kill()
            raft_disk(node).hard_state = replace(raft_disk(node).hard_state, log_id=b"")

        def log_ids():
            return {raft_disk(node).hard_state.log_id for node in run.cluster.servers}

        for node in run.cluster.servers:
            if node is not leader:
                node.start()
        await run.cluster.ready()
        await asyncio.sleep(2)
        assert log_ids() == {b""}  # the absent server might know one
        leader.start()
        await run.cluster.until("one ID", lambda: len(log_ids()) == 1 and log_ids() != {b""}, 10)

    run_example(scenario)


def damage(node):
    raft_disk(node).is_damaged = True


def wipe(node):
    del node.host.disk.store["raft"]


@pytest.mark.heavy_variants
@pytest.mark.parametrize("lose", [damage, wipe])
def test_server_with_lost_log_cannot_elect_outdated_candidate(lose):
    async def scenario(run):
        leader = run.cluster.leader
        lagging, forgetful = (node for node in run.cluster.servers if node is not leader)
        await run.equal()
        lagging.kill()
        await run.put(leader.name, "key", "on two servers")
        leader.kill()
        forgetful.kill()
        lose(forgetful)
        lagging.start()
        forgetful.start()
        await asyncio.sleep(20)
        assert run.cluster.leader is None
        assert "has lost its log" in (await run.json(lagging.name, "/v1/status/diagnosis"))["Reason"]

        leader.start()
        await run.cluster.ready()
        await run.equal()
        assert await run.get(forgetful.name, "key", "&stale") == "on two servers"
        run.cluster.leader.kill()  # its vote counts again
        await run.cluster.ready(within_s=10)

    run_example(scenario)


@pytest.mark.heavy
def test_leader_warns_only_if_a_majority_started_without_a_log():
    async def scenario(run):
        log_lines = []
        run.cluster._verbose = log_lines.append
        for wiped_count, warnings in ((1, 0), (2, 1)):
            await run.equal()
            for node in run.cluster.servers:
                node.kill()
            await asyncio.sleep(1)
            for node in run.cluster.servers[:wiped_count]:
                wipe(node)
            for node in run.cluster.servers:
                node.start()
            await run.cluster.ready()
            assert sum("started without a log" in line for line in log_lines) == warnings

    run_example(scenario)


@pytest.mark.gate
def test_damaged_follower_of_idle_cluster_recovers_automatically():
    async def scenario(run):
        await run.put("client1", "key", "value")
        follower = run.follower()
        follower.kill()
        damage(follower)
        follower.start()
        await run.cluster.until("it starts", lambda: follower.running, 5)
        await run.cluster.until("its log", lambda: raft_disk(follower).hard_state.log_state == LogState.COMPLETE, 2)
        await run.equal()

    run_example(scenario)


@pytest.mark.heavy
def test_two_of_three_damaged_servers_require_manual_recovery():
    async def scenario(run):
        await run.equal()
        for node in run.cluster.servers:
            node.kill()
        for node in run.cluster.servers[1:]:
            damage(node)
        for node in run.cluster.servers:
            node.start()
        await asyncio.sleep(20)
        assert run.cluster.leader is None

    run_example(scenario)


@pytest.mark.gate
def test_single_server_keeps_damaged_log_and_fails_to_start():
    async def scenario(run):
        stray = await found_another_cluster(run)
        stray.kill()
        damage(stray)
        stray.start()
        await asyncio.sleep(2)
        assert (stray.exit_codes[-1:], len(raft_disk(stray).log) > 40) == ([1], True)

    run_example(scenario)


@pytest.mark.heavy
def test_three_voter_cluster_keeps_serving_when_stray_founder_joins():
    async def scenario(run):
        leader = run.cluster.leader
        leader.server._is_new_founder = True
        await found_another_cluster(run)
        await run.ask("stray", "PUT", "/v1/agent/join/10.0.0.11")
        await run.cluster.until("the leader has met it", leader.raft.foreign_servers, 5)
        assert (await run.ask(leader.name, "PUT", "/v1/kv/color")).status == 200

    run_example(scenario)
