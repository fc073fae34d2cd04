"""A restored state stays hidden until its commit: what the leader and a follower do in the meantime."""

import asyncio
from unittest.mock import patch

import pytest

from pyconsul_agent.errors import RestoredWhileCommitting
from pyconsul_agent.raft.types import InstallSnapshot, Ready
from pyconsul_agent.runtime.raft.memory_storage import MemorySink
from pyconsul_agent.structs.raft import SnapshotMeta
from tests.support.raft_cluster import simulate, until

OLD, NEW = [b"\x07old"], [b"new"]


def state_bytes(item):
    return len(item).to_bytes(4, "big") + item


def during_a_restore(check):
    """Run `check(leader, follower)` while only these two of five servers have a restored state."""

    async def scenario(cluster):
        leader = await cluster.boot()
        await cluster.write(b"old")
        await cluster.level()
        follower = next(member for member in cluster.alive() if member is not leader)
        may_finish, finish = asyncio.Event(), MemorySink.finish

        async def finish_later(sink):
            if sink._disk is not leader.disk and sink._disk is not follower.disk:
                await may_finish.wait()
            return await finish(sink)

        with patch.object(MemorySink, "finish", finish_later):
            restoring = asyncio.ensure_future(
                leader.do(lambda node: node.restore([state_bytes(b"new")], SnapshotMeta()))
            )
            await until(lambda: not follower.node.settled)
            await check(leader, follower)
            assert [member.machine.items for member in cluster.alive()] == [OLD] * 5
            may_finish.set()
            await restoring
        await until(lambda: all(member.machine.items == NEW for member in cluster.alive()))
        assert follower.node.settled and follower.node.behind_s == 0

    simulate(scenario, count=5, clean=False)


def test_the_leader_refuses_commands_that_were_decided_on_the_old_state():
    async def check(leader, follower):
        with pytest.raises(RestoredWhileCommitting):
            await leader.do(lambda node: node.apply(7, b"late"))
        assert not leader.node.propose(b"\x07late", lambda result, seconds: pytest.fail("it was proposed"))

    during_a_restore(check)


def test_a_follower_counts_the_wait_as_staleness():
    async def check(leader, follower):
        await asyncio.sleep(3)
        assert follower.node.is_readable
        assert 2 < follower.node.last_contact_s < 4

    during_a_restore(check)


def test_a_follower_keeps_the_restored_state_if_it_cannot_load_a_later_snapshot():
    async def install_damaged(node):
        meta = SnapshotMeta(index=node.last_index + 10, term=node.term)
        sink = node._disk.sinks[0] = node.storage.receive_snapshot(meta)
        await sink.write(b"bad")
        await sink.finish()
        return await node._disk.store(Ready(install=InstallSnapshot(0, meta)), node._applier, 0)

    async def check(leader, follower):
        assert (await follower.do(install_damaged)).installed is False
        assert follower.log.lines.pop()[:2] == ("error", "raft snapshot refused")

    during_a_restore(check)
