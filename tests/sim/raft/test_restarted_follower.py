"""A follower forgets the commit index at a restart, and heartbeats do not carry it."""

import asyncio

import pytest

from tests.support.raft_cluster import simulate, until


@pytest.mark.parametrize("away_s", [0.3, 30])
def test_restarted_follower_applies_log_in_idle_cluster(away_s):
    async def scenario(cluster):
        leader = await cluster.boot()
        await cluster.write(b"x")
        await cluster.level()
        await asyncio.sleep(1)
        follower = next(member for member in cluster.alive() if member is not leader)
        follower.kill()
        await asyncio.sleep(away_s)
        follower.process.start()
        await until(lambda: follower in cluster.alive())
        await cluster.level(within_s=2)
        assert leader.node.is_leader

    simulate(scenario, count=3)
