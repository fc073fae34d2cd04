"""Elections among whole agents."""

import asyncio

import pytest

from tests.sim.test_cluster import run_example


@pytest.mark.parametrize("disabled", [False, True])
def test_a_server_that_was_cut_off_costs_an_election_only_with_raft_prevote_disabled(disabled):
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
        run.cluster.complaints.clear()

    run_example(scenario, raft_prevote_disabled=disabled)
