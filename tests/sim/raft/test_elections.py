"""Elections among whole agents."""

import asyncio

import pytest

from tests.sim.address_changes_support import IMAGE, wait_for_one_cluster
from tests.sim.cluster_support import run_example


@pytest.mark.gate
@pytest.mark.parametrize("disabled", [False, True])
def test_rejoining_server_forces_election_only_without_prevote(disabled):
    async def scenario(run):
        leader = run.cluster.leader
        term = leader.raft.term
        away = next(node for node in run.cluster.servers if node is not leader)
        run.world.network.partition([[away.host], [node.host for node in run.nodes.values() if node is not away]])
        await run.cluster.until("a candidate", lambda: not away.raft.leader_id, 15)
        await asyncio.sleep(1)
        run.world.network.heal()
        await run.cluster.until("its return", lambda: bool(away.raft.leader_id), 60)
        assert (away.raft.term > term) is disabled
        run.cluster.bug_log_lines.clear()

    run_example(scenario, raft_prevote_disabled=disabled)


@pytest.mark.gate
@pytest.mark.parametrize("which", [0, 1])
def test_third_server_leads_when_two_leave_together(which):
    async def scenario(run):
        stays = [node for node in run.cluster.servers if not node.is_leader][which]
        leaders = []
        run.cluster.probes.elected.append(lambda node, term: leaders.append(node.name))
        await asyncio.gather(*(node.leave() for node in run.cluster.servers if node is not stays))
        assert leaders == [stays.name]
        await run.put(stays.name, "key", "value")
        run.cluster.bug_log_lines.clear()

    run_example(scenario)


@pytest.mark.heavy
def test_servers_leaving_together_restart_as_one_cluster():
    async def scenario(run):
        await run.put("client1", "key", "value")
        leaders = []
        run.cluster.probes.elected.append(lambda node, term: leaders.append(node.name))
        async with asyncio.timeout(10):
            await asyncio.gather(*(node.leave() for node in run.cluster.servers))
        assert leaders == []
        for node in run.cluster.servers:
            node.start()
        await wait_for_one_cluster(run)
        assert await run.get("server1", "key", "&consistent") == "value"
        run.cluster.bug_log_lines.clear()

    run_example(scenario, **IMAGE)
