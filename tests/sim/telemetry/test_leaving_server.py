"""A server that leaves a healthy cluster reports no failure."""

import asyncio

import pytest

from tests.support.acl_cluster import simulate

pytestmark = pytest.mark.gate


async def departed_follower(site):
    """Return a follower that has left a cluster of three, and has not stopped yet."""
    leader = await site.server()
    await site.agent("second", server=True, retry_join=[leader.node.ip])
    follower = await site.agent("third", server=True, retry_join=[leader.node.ip])
    await asyncio.sleep(60)
    site.log.clear()
    await follower.node.process.call(follower.node.agent.leave)
    return follower.node


def test_time_without_a_leader_starts_when_the_server_leaves():
    async def scenario(site):
        follower = await departed_follower(site)
        await site.cluster.until("it forgets the leader", lambda: not follower.raft.leader_address, 10)
        assert follower.server.diagnosis().leaderless_s < 10

    simulate(scenario)


def test_server_that_has_left_sends_no_coordinates():
    async def scenario(site):
        await departed_follower(site)
        await asyncio.sleep(30)
        assert [line for line in site.log if "Coordinate update error" in line] == []

    simulate(scenario)
