"""A server that restores a large snapshot when it starts: it takes part in consensus meanwhile and shows nothing."""

import asyncio

import pytest

from pyconsul_agent.errors import RaftError
from pyconsul_agent.raft.types import Role
from pyconsul_agent.runtime.raft import apply as raft_apply
from pyconsul_agent.runtime.raft.apply import Applier
from pyconsul_agent.structs.raft import EntryType, LogEntry, SnapshotMeta
from tests.support.loops import run_async
from tests.support.raft_cluster import ListMachine, raft_config, simulate, until

RESTORE_S = 20.0


async def restart_member(member, *, restore_s=RESTORE_S):
    """The member, killed and started again, with its restore under way."""
    member.kill()
    member.restore_s = restore_s
    member.process.start()
    await until(lambda: member.node is not None)
    return member


async def with_snapshot(cluster, member, count=5):
    """`count` writes, of which the member has a snapshot."""
    for n in range(count):
        await cluster.write(b"%d" % n)
    await cluster.level()
    await member.do(lambda node: node.take_snapshot())


async def restart_single_server(cluster):
    """The only server, started again, with its restore under way."""
    member = await cluster.boot()
    await with_snapshot(cluster, member)
    return await restart_member(member)


def expected_commands(count, *extra):
    return [b"\x07%d" % n for n in range(count)] + list(extra)


def test_follower_acknowledges_entries_during_restore():
    async def scenario(cluster):
        leader = await cluster.boot()
        follower, other = (m for m in cluster.alive() if m is not leader)
        await with_snapshot(cluster, follower)
        await restart_member(follower)
        other.kill()
        async with asyncio.timeout(RESTORE_S / 4):  # the quorum is the leader and the one that restores
            await cluster.write(b"meanwhile")
        assert not follower.node.settled
        assert (follower.node.applied_index, follower.machine.items) == (0, [])
        await follower.do(lambda node: node.wait_restored())
        await until(lambda: follower.machine.items == expected_commands(5, b"\x07meanwhile"))
        assert follower.node.settled

    simulate(scenario, count=3)


def test_server_votes_during_restore():
    async def scenario(cluster):
        leader = await cluster.boot()
        follower, other = (m for m in cluster.alive() if m is not leader)
        await with_snapshot(cluster, follower)
        await restart_member(follower)
        await asyncio.sleep(1)
        leader.kill()
        await until(lambda: Role.LEADER in (follower.node.role, other.node.role), RESTORE_S / 2)
        assert not follower.node.settled

    simulate(scenario, count=3)


def test_leadership_is_announced_only_after_restore():
    async def scenario(cluster):
        member = await restart_single_server(cluster)
        member.events.clear()
        changes = []
        member.node.on_leader_change(lambda address, _: changes.append(address))
        await asyncio.sleep(RESTORE_S / 2)
        assert member.node.stats()["state"] == "Leader"
        assert (member.node.is_leader, member.node.leader_address, member.node.leader_id) == (False, "", "")
        assert not member.node.lease_valid
        assert (member.events, changes) == ([], [])
        await member.do(lambda node: node.wait_restored())
        assert member.node.is_leader and member.node.leader_id == member.id
        assert member.events == [(True, member.node.term)]
        assert changes == ["10.0.0.1:8300"]

    simulate(scenario, count=1)


def test_snapshot_is_rejected_during_restore():
    async def scenario(cluster):
        member = await restart_single_server(cluster)
        with pytest.raises(RaftError, match="still being restored"):
            await member.do(lambda node: node.take_snapshot())

    simulate(scenario, count=1)


def test_concurrent_restore_is_rejected():
    async def scenario(cluster):
        member = await cluster.boot()
        await with_snapshot(cluster, member)
        await restart_member(member)
        await until(lambda: member.node.role is Role.LEADER, RESTORE_S / 2)
        with pytest.raises(RaftError, match="still being restored"):
            await member.do(lambda node: node.restore([b"other"], SnapshotMeta(index=9, term=1)))
        await member.do(lambda node: node.wait_restored())
        assert member.machine.items == expected_commands(5)

    simulate(scenario, count=1)


@pytest.mark.heavy
def test_leader_snapshot_is_installed_after_local_restore():
    async def scenario(cluster):
        leader = await cluster.boot()
        follower = next(m for m in cluster.alive() if m is not leader)
        await with_snapshot(cluster, follower)
        follower.kill()
        for n in range(5, 30):
            await cluster.write(b"%d" % n)
        await leader.do(lambda node: node.take_snapshot())
        await asyncio.sleep(5)  # no entries are on their way any more: the snapshot is the first that it gets
        await restart_member(follower)
        await until(lambda: follower.machine.items == expected_commands(30), 3 * RESTORE_S)
        await asyncio.sleep(RESTORE_S)
        assert (follower.machine.restores, follower.machine.items) == (2, expected_commands(30))
        await cluster.write(b"after")
        await cluster.level()
        assert follower.machine.items == expected_commands(30, b"\x07after")

    simulate(scenario, count=3, config=raft_config(trailing_logs=3, memory_entries_max=8))


def test_server_stops_promptly_during_restore():
    async def scenario(cluster):
        member = await restart_single_server(cluster)
        member.stopping.set()
        async with asyncio.timeout(1):
            await member.process.wait()

    simulate(scenario, count=1)


def test_failed_restore_stops_server_without_exposing_state():
    async def scenario(cluster):
        member = await cluster.boot()
        await with_snapshot(cluster, member)
        member.kill()
        name = next(iter(member.disk.snapshots))
        member.disk.snapshots[name] = (member.disk.snapshots[name][0], b"bad")
        await restart_member(member, restore_s=0.5)
        await until(lambda: member.fatal)
        assert "failed to restore snapshot" in str(member.fatal[0])
        assert not member.node.settled and not member.node.is_leader
        member.log.lines.clear()

    simulate(scenario, count=1)


@pytest.mark.gate
def test_heartbeats_continue_under_apply_backlog(monkeypatch):
    monkeypatch.setattr(raft_apply, "BACKLOG_MAX", 3)

    async def scenario(cluster):
        leader = await cluster.boot()
        follower = next(m for m in cluster.alive() if m is not leader)
        await with_snapshot(cluster, follower)
        await restart_member(follower)
        for n in range(5, 40):
            await cluster.write(b"%d" % n)
        await asyncio.sleep(2)
        assert follower.node.last_contact_s < 0.5
        assert follower.node.last_index == leader.node.last_index
        await until(lambda: follower.machine.items == expected_commands(40), 2 * RESTORE_S)

    simulate(scenario, count=3)


class Still:
    """A clock that stands."""

    def monotonic(self):
        return 0.0


def test_applier_signals_free_capacity(monkeypatch):
    monkeypatch.setattr(raft_apply, "BACKLOG_MAX", 3)
    notifications = []

    async def main():
        applier = Applier(ListMachine(), Still(), lambda: notifications.append(applier.backlog))
        entries = tuple(LogEntry(index=n, term=1, type=EntryType.COMMAND, data=b"x") for n in range(1, 6))
        assert applier.has_room()
        applier.put(entries, ())
        assert not applier.has_room() and not notifications
        task = asyncio.ensure_future(applier.run())
        await applier.wait_applied(5)
        task.cancel()
        assert notifications == [0] and applier.has_room()

    run_async(main())
