"""RaftNodes over the simulated network and disk: the driver keeps the core's promises to the outside."""

import asyncio
import contextlib
from unittest.mock import patch

import pytest

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.errors import (
    ConsulError,
    DecodeError,
    LeadershipLost,
    NotLeader,
    RaftError,
    RPCError,
    StorageError,
)
from pyconsul_agent.raft import replication
from pyconsul_agent.runtime.raft.apply import Applier
from pyconsul_agent.runtime.raft.memory_storage import MemoryRaftStorage
from pyconsul_agent.runtime.raft.recovery import recover
from pyconsul_agent.runtime.raft.snapshots import SnapshotPolicy
from pyconsul_agent.sim.process import ProcessKilled
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.raft import (
    AppendEntriesRequest,
    InstallSnapshotRequest,
    LogEntry,
    SnapshotMeta,
    Suffrage,
    TimeoutNowRequest,
)
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.raft import ReplyDecoder, decode_chunk_info, encode_request
from tests.support.consul_logs import chunks_at_fixed_offsets, kv_command
from tests.support.loops import run_async, run_sim
from tests.support.raft_cluster import ListMachine, Member, Recorder, configuration, raft_config, simulate, until


def test_three_servers_elect_leader_and_replicate():
    async def scenario(cluster):
        leader = await cluster.boot()
        results = [await leader.do(lambda node, n=n: node.apply(7, b"%d" % n)) for n in range(5)]
        assert results == [1, 2, 3, 4, 5]
        await cluster.level()
        assert leader.machine.items == [b"\x07%d" % n for n in range(5)]
        for member in cluster.alive():
            assert member.node.leader_address == f"10.0.0.{leader.number}:8300"
            assert member.node.leader_id == leader.id
        assert leader.events == [(True, leader.node.term)]

    simulate(scenario, count=3)


def test_idle_leader_does_no_work_for_responses_to_heartbeats():
    async def scenario(cluster):
        leader = await cluster.boot()
        await cluster.level()
        await asyncio.sleep(1)
        core = leader.node._raft
        with (
            patch.object(core, "received_reply", wraps=core.received_reply) as replies,
            patch.object(core, "ready", wraps=core.ready) as readies,
        ):
            await asyncio.sleep(1)  # ten rounds of heartbeats
        assert 18 <= replies.call_count <= 22
        assert readies.call_count <= 22  # each round has one Ready, and one call that finds no more

    simulate(scenario, count=3)


def test_concurrent_proposals_share_transactions():
    async def scenario(cluster):
        leader = await cluster.boot()
        await cluster.level()
        before = leader.disk.commits

        async def many(node):
            return await asyncio.gather(*(node.apply(7, b"%d" % n) for n in range(100)))

        assert await leader.do(many) == list(range(1, 101))
        assert leader.disk.commits - before <= 3

    simulate(scenario, count=1)


def test_staggered_writers_are_batched_and_acked_when_durable():
    async def scenario(cluster):
        leader = await cluster.boot()
        await asyncio.sleep(1)  # the entry of its election is stored
        before, durable_flags = leader.disk.commits, []

        def write(node, name, left):
            data = b"\x07%b%d" % (name, left)

            def ended(result, seconds):
                durable_flags.append(any(entry.data == data for entry in leader.disk.log.values()))
                if left:
                    asyncio.get_running_loop().call_soon(write, node, name, left - 1)

            assert node.propose(data, ended)

        async def two(node):
            write(node, b"a", 19)
            await asyncio.sleep(1e-6)  # the disk is at work
            write(node, b"b", 19)

        await leader.do(two)
        await until(lambda: len(durable_flags) == 40)
        assert all(durable_flags) and leader.disk.commits - before == 21

    simulate(scenario, count=1)


def test_follower_stores_entries_before_applying_commit(monkeypatch):
    monkeypatch.setattr(replication, "COMMIT_NOTICE_S", 0.05)  # as at a Consul leader

    async def scenario(cluster):
        leader = await cluster.boot()
        await cluster.level()
        follower = next(member for member in cluster.alive() if member is not leader)
        last_stored, apply = {}, follower.machine.apply

        def noting(entry):
            last_stored[entry.data] = [log_entry.data for log_entry in follower.disk.log.values()][-1]
            return apply(entry)

        follower.machine.apply = noting
        await leader.do(lambda node: node.apply(7, b"first"))
        await asyncio.sleep(0.03)  # both followers have it, and neither was told that it is committed
        await leader.do(lambda node: node.apply(7, b"second"))
        await cluster.level()
        assert last_stored[b"\x07first"] == b"\x07second"

    simulate(scenario, count=3)


def test_killed_leader_is_replaced_and_catches_up():
    async def scenario(cluster):
        old = await cluster.boot()
        for n in range(20):
            await cluster.write(b"%d" % n)
        old.kill()
        started_at = asyncio.get_running_loop().time()
        new = await cluster.leader(without=[old])
        await cluster.write(b"after")
        elapsed_s = asyncio.get_running_loop().time() - started_at
        assert elapsed_s < 2.0, elapsed_s
        old.process.start()
        await cluster.level()
        assert new.machine.items[-1] == b"\x07after"
        assert len(new.machine.items) == 21

    for seed in range(3):
        simulate(scenario, seed=seed, count=3)


def test_acknowledged_writes_survive_power_loss_on_all_servers():
    async def scenario(cluster):
        await cluster.boot()
        for n in range(10):
            await cluster.write(b"%d" % n)
        for member in cluster.members.values():
            member.power_off(cluster.world)
        for member in cluster.members.values():
            member.power_on(cluster.world)
        await cluster.write(b"after")
        await cluster.level()
        assert cluster[1].machine.items == [b"\x07%d" % n for n in range(10)] + [b"\x07after"]

    simulate(scenario, count=3, clean=False)


def test_lagging_server_receives_snapshot():
    async def scenario(cluster):
        leader = await cluster.boot()
        lagging = next(m for m in cluster.alive() if m is not leader)
        lagging.kill()
        for n in range(60):
            await cluster.write(b"%d" % n)
        leader = await cluster.leader()
        meta = await leader.do(lambda node: node.take_snapshot())
        assert meta.size > 0
        await until(lambda: min(leader.disk.log, default=10**6) > 20)
        for n in range(5):
            await cluster.write(b"more%d" % n)
        await asyncio.sleep(1)  # a request from before the compaction may still be waiting for its connection
        lagging.process.start()
        await until(lambda: lagging.node is not None and lagging.machine.restores > 0)
        await cluster.level()
        assert len(lagging.machine.items) == 65
        lagging.kill()
        lagging.process.start()
        await cluster.write(b"last")
        await cluster.level()
        assert len(lagging.machine.items) == 66

    simulate(scenario, count=3, config=raft_config(trailing_logs=5))


def test_server_is_added_promoted_demoted_and_removed():
    async def scenario(cluster):
        leader = await cluster.boot()
        await cluster.write(b"a")
        await leader.do(lambda node: node.add_nonvoter("id-4", "10.0.0.4:8300"))
        await cluster.level()
        assert cluster[4].node.configuration()[0].servers[-1].suffrage == Suffrage.NONVOTER
        await leader.do(lambda node: node.add_voter("id-4", "10.0.0.4:8300"))
        await leader.do(lambda node: node.demote_voter("id-4"))
        await leader.do(lambda node: node.remove_server("id-4"))
        assert [s.id for s in leader.node.configuration()[0].servers] == ["id-1", "id-2", "id-3"]
        await asyncio.sleep(5)
        assert leader.node.is_leader

    simulate(scenario, count=4, voters=3)


def test_leadership_transfer_elects_another_server_that_accepts_writes():
    async def scenario(cluster):
        old = await cluster.boot()
        await cluster.write(b"a")
        await old.do(lambda node: node.transfer_leadership())
        await until(lambda: any(m.node.is_leader for m in cluster.alive() if m is not old))
        assert old.events[-1][0] is False
        await cluster.write(b"b")
        await cluster.level()

    simulate(scenario, count=3)


def test_verify_and_barrier_pass_on_the_leader_and_fail_elsewhere():
    async def scenario(cluster):
        leader = await cluster.boot()
        await leader.do(lambda node: node.apply(7, b"x"))
        await leader.do(lambda node: node.barrier())
        await leader.do(lambda node: node.verify())
        assert leader.node.applied_index == leader.node.last_index
        other = next(m for m in cluster.alive() if m is not leader)
        for call in (lambda node: node.barrier(), lambda node: node.verify(), lambda node: node.apply(7, b"x")):
            with pytest.raises((NotLeader, RaftError)):
                await other.do(call)

    simulate(scenario, count=3)


def test_read_waiting_for_fsm_is_aborted_when_raft_stops():
    async def main():
        applier = Applier(ListMachine(), Slept(None, 0), lambda: None)
        waiter = asyncio.ensure_future(applier.wait_applied(5))
        await asyncio.sleep(0)
        applier.fail(RaftError("stopped"))
        with pytest.raises(RaftError):
            await asyncio.wait_for(waiter, 1)

    run_async(main())


class Slept:
    """A clock of a machine that was suspended: only the time since the boot knows of it."""

    def __init__(self, clock, seconds):
        self._clock = clock
        self._seconds = seconds
        self.monotonic = clock and clock.monotonic

    def boottime(self):
        return self._clock.boottime() + self._seconds


def test_t_suspended_leader_loses_lease():
    """A leader that wakes from suspension, in which only the boot time goes on, has no lease before a new round."""

    async def scenario(cluster):
        leader = await cluster.boot()
        await leader.do(lambda node: node.apply(7, b"x"))
        await until(lambda: leader.node.lease_valid)
        leader.node._clock = Slept(leader.node._clock, 0.2)
        assert not leader.node.lease_valid
        await until(lambda: leader.node.is_leader and leader.node.lease_valid)

    simulate(scenario, count=3)


def test_leader_without_quorum_acknowledges_nothing():
    async def scenario(cluster):
        leader = await cluster.boot()
        cluster.world.network.partition(
            [[f"10.0.0.{leader.number}"], [f"10.0.0.{m.number}" for m in cluster.alive() if m is not leader]]
        )
        with pytest.raises(LeadershipLost):
            await leader.do(lambda node: node.apply(7, b"lost"))
        assert not leader.node.is_leader
        cluster.world.network.heal()
        await cluster.write(b"after")
        await cluster.level()

    simulate(scenario, count=3)


def test_large_kv_command_is_chunked():
    async def scenario(cluster):
        leader = await cluster.boot()
        await leader.do(lambda node: node.apply(CommandType.KVS, b"v" * (512 * 1024)))
        await leader.do(lambda node: node.apply(CommandType.KVS, b"v" * (512 * 1024 - 1)))
        await cluster.level()
        first, second, unchunked = leader.machine.items
        assert isinstance(unchunked, bytes)
        assert first[0] == b"\x02" + b"v" * 7
        assert second[0] == b"v"

    simulate(scenario, count=3)


@pytest.mark.parametrize(
    ("log_id", "is_consul", "marks"),
    [
        pytest.param(None, True, [False, True], id="Consul"),
        pytest.param(None, False, [False, False], id="pyconsul right after a migration"),
        pytest.param(b"id", True, [False, False], id="pyconsul that gossip still takes for Consul"),
        pytest.param(None, None, [], id="a leader that gossip does not know"),
    ],
)
def test_follower_marks_only_the_chunks_of_a_consul_leader(log_id, is_consul, marks):
    chunks = chunks_at_fixed_offsets(kv_command(b"k", b")" * 2**19))
    entries = tuple(
        LogEntry(index=index, term=2, data=data, extensions=info) for index, (data, info) in enumerate(chunks, 1)
    )
    request = AppendEntriesRequest(
        protocol_version=3, log_id=log_id, term=2, leader=b"10.0.0.9:8300", entries=entries, leader_commit_index=2
    )

    async def scenario(world):
        follower = Member(world, 1)
        follower.leader_is_consul = is_consul
        await until(lambda: follower.node is not None)

        async def send(node):
            reader, writer = await open_stream(follower.net, "10.0.0.1", 8300)
            writer.write(b"\x01" + encode_request(request))
            reply = await reader.read(1000)
            writer.close()
            await writer.wait_closed()
            return reply

        assert bool(await follower.do(send)) == bool(marks)
        await asyncio.sleep(0.5)
        assert [decode_chunk_info(extensions).is_marked for _, extensions in follower.machine.items] == marks
        follower.stopping.set()
        await follower.process.wait()

    run_sim(1, scenario)


def test_failed_disk_is_fatal_and_nothing_is_acknowledged():
    async def scenario(cluster):
        leader = await cluster.boot()
        leader.disk.fail_in = 0
        with pytest.raises((RaftError, RPCError)):
            await leader.do(lambda node: node.apply(7, b"x"))
        assert len(leader.fatal) == 1
        with pytest.raises(RaftError, match="already shutdown"):
            await leader.do(lambda node: node.apply(7, b"y"))
        leader.disk.repair()
        leader.log.lines.clear()

    simulate(scenario, count=1)


def test_follower_whose_disk_fails_acknowledges_nothing():
    async def scenario(cluster):
        leader = await cluster.boot()
        await cluster.write(b"before")
        (follower,) = (member for member in cluster.alive() if member is not leader)
        await asyncio.sleep(0.1)  # nothing is being stored any more
        follower.disk.fail_in = 0
        with pytest.raises((RaftError, RPCError)):
            await leader.do(lambda node: node.apply(7, b"x"))
        assert len(follower.fatal) == 1
        follower.disk.repair()
        follower.log.lines.clear()

    simulate(scenario, count=2)


def test_user_restore_replaces_the_state_on_all_servers():
    async def scenario(cluster):
        leader = await cluster.boot()
        for n in range(5):
            await cluster.write(b"%d" % n)
        source = await leader.do(lambda node: node.open_snapshot())
        saved_meta, state = source.meta, b"".join(source.chunks())
        for n in range(5):
            await cluster.write(b"more%d" % n)
        saved_meta = SnapshotMeta(index=500, term=saved_meta.term, size=saved_meta.size)
        await leader.do(lambda node: node.restore([state[:7], state[7:]], saved_meta))
        assert leader.node.last_index >= 501
        assert len(leader.machine.items) == 5
        await cluster.write(b"after")
        await cluster.level()
        for member in cluster.alive():
            assert member.machine.items == [b"\x07%d" % n for n in range(5)] + [b"\x07after"]
        leader.kill()
        leader.process.start()
        await cluster.write(b"again")
        await cluster.level()

    simulate(scenario, count=3)


OLD = [b"\x07a%d" % n for n in range(6)]
NEW = OLD[:3]


async def about_to_restore(cluster):
    """(leader, what `restore` is called with): six writes, of which the saved state has three."""
    leader = await cluster.boot()
    for n in range(6):
        if n == 3:
            source = await leader.do(lambda node: node.open_snapshot())
        await cluster.write(b"a%d" % n)
    return leader, ([b"".join(source.chunks())], source.meta)


async def assert_converged(cluster, *, new):
    """All servers have the old state or all the new one, and go on; which it was."""
    await cluster.write(b"after")
    await cluster.level()
    items = cluster.alive()[0].machine.items
    assert items in ([*OLD, b"\x07after"], [*NEW, b"\x07after"]), items
    assert len(cluster.alive()) == 3
    assert not any(member.disk.restored for member in cluster.alive())
    if new is not None:
        assert (items[: len(OLD)] != OLD) is new
    return items


@pytest.mark.parametrize("operation", range(6))
@pytest.mark.parametrize("power", [False, True])
def test_disk_failure_during_restore_leaves_old_or_new_state(operation, power):
    async def scenario(cluster):
        leader, restore_args = await about_to_restore(cluster)
        leader.disk.fail_in = operation
        with contextlib.suppress(ConsulError, TimeoutError):
            async with asyncio.timeout(3):
                await leader.do(lambda node: node.restore(*restore_args))
        leader.power_off(cluster.world) if power else leader.kill()
        leader.disk.repair()
        await asyncio.sleep(0.5)
        leader.power_on(cluster.world) if power else leader.process.start()
        await until(lambda: leader.node is not None)
        leader.fatal.clear()
        leader.log.lines.clear()
        await assert_converged(cluster, new=None)

    simulate(scenario, count=3, clean=False)


@pytest.mark.parametrize("delay_ms", [0, 1, 2, 3, 5, 8, 13, 21, 34])
def test_servers_converge_after_leader_is_killed_during_restore(delay_ms):
    async def scenario(cluster):
        leader, restore_args = await about_to_restore(cluster)
        restoring = asyncio.ensure_future(leader.do(lambda node: node.restore(*restore_args)))
        await asyncio.sleep(delay_ms / 1000)
        is_acknowledged = restoring.done()
        leader.kill()
        await asyncio.gather(restoring, return_exceptions=True)
        await cluster.leader(without=(leader,))
        leader.process.start()
        await until(lambda: leader.node is not None)
        await assert_converged(cluster, new=True if is_acknowledged else None)

    simulate(scenario, count=3, clean=False)


def test_unreplicated_restore_is_reverted():
    async def scenario(cluster):
        leader, restore_args = await about_to_restore(cluster)
        followers = [member for member in cluster.alive() if member is not leader]
        for member in followers:
            member.kill()
        restoring = asyncio.ensure_future(leader.do(lambda node: node.restore(*restore_args)))
        await until(lambda: leader.disk.restored is not None and not leader.node.settled)
        assert leader.node.is_readable and leader.machine.items == OLD
        assert not leader.node.lease_valid
        leader.kill()
        await asyncio.gather(restoring, return_exceptions=True)
        for member in followers:
            member.process.start()
        await cluster.leader()
        leader.process.start()
        await until(lambda: leader.node is not None and leader.machine.restores)
        assert leader.machine.items == NEW
        assert not leader.node.is_readable
        await assert_converged(cluster, new=False)
        assert ("event", "raft_restore_undone") in [line[:2] for line in leader.log.lines]

    simulate(scenario, count=3, clean=False)


def test_restore_replicated_to_one_follower_survives_leader_crash():
    async def scenario(cluster):
        leader, restore_args = await about_to_restore(cluster)
        slow, fast = [member for member in cluster.alive() if member is not leader]
        slow.kill()
        await leader.do(lambda node: node.restore(*restore_args))
        assert leader.disk.restored is None
        leader.kill()
        slow.process.start()
        await until(lambda: slow.node is not None)
        assert (await cluster.leader()) is fast
        leader.process.start()
        await until(lambda: leader.node is not None)
        await assert_converged(cluster, new=True)

    simulate(scenario, count=3, clean=False)


def test_failed_snapshot_write_is_retried(monkeypatch):
    create, failed_indexes = MemoryRaftStorage.create_snapshot, []

    async def create_later(storage, meta, chunks):
        if not failed_indexes:
            failed_indexes.append(meta.index)
            raise StorageError("raft snapshots: write: [Errno 24] Too many open files")
        return await create(storage, meta, chunks)

    async def scenario(cluster):
        monkeypatch.setattr(MemoryRaftStorage, "create_snapshot", create_later)
        leader = await cluster.boot()
        for n in range(20):
            await cluster.write(b"%d" % n)
        await asyncio.sleep(130)
        assert failed_indexes
        assert leader.disk.snapshots
        await cluster.write(b"after")
        assert len(leader.machine.items) == 21

    simulate(scenario, count=1, policy=SnapshotPolicy(threshold=10))


def test_bad_user_snapshot_changes_nothing():
    async def scenario(cluster):
        leader = await cluster.boot()
        await cluster.write(b"a")
        with pytest.raises(DecodeError):
            await leader.do(lambda node: node.restore([b"bad"], SnapshotMeta()))
        await cluster.write(b"b")
        await cluster.level()
        assert leader.machine.items == [b"\x07a", b"\x07b"]
        assert not leader.disk.snapshots

    simulate(scenario, count=3)


def test_stats_keys_match_consul_info():
    async def scenario(cluster):
        leader = await cluster.boot()
        await cluster.level()
        stats = leader.node.stats()
        assert list(stats) == sorted(stats)
        assert len(stats) == 18
        assert stats["state"] == "Leader"
        assert stats["num_peers"] == "2"
        assert stats["last_contact"] == "0"
        assert stats["latest_configuration"].startswith("[{Suffrage:Voter ID:id-1 Address:10.0.0.1:8300} {")
        follower = next(m for m in cluster.alive() if m is not leader)
        await until(lambda: follower.node.last_contact_s > 0.001)
        assert follower.node.stats()["last_contact"].endswith("ms")

    simulate(scenario, count=3)


def test_garbage_closes_only_affected_raft_connection():
    async def scenario(cluster):
        leader = await cluster.boot()
        other = next(m for m in cluster.alive() if m is not leader)

        async def poke(node):
            reader, writer = await open_stream(other.net, f"10.0.0.{leader.number}", 8300)
            writer.write(b"\x01\x00\x81\xa7Entries\xdd\xff\xff\xff\xff")
            assert await reader.read() == b""
            writer.close()
            await writer.wait_closed()

        await other.do(poke)
        await cluster.write(b"a")
        assert [line[0] for line in leader.log.lines if line[0] != "event"] == ["warn"]

    simulate(scenario, count=3)


def test_single_member_starts_and_stops_without_bootstrap():
    async def scenario(world):
        member = Member(world, 1)
        await until(lambda: member.node is not None)
        await asyncio.sleep(20)
        assert not member.node.is_leader
        member.stopping.set()
        await member.process.wait()

    run_sim(1, scenario)


def test_refused_connections_trigger_fast_failover():
    async def scenario(cluster):
        old = await cluster.boot()
        await cluster.level()
        await asyncio.sleep(1)
        old.kill()
        started_at = asyncio.get_running_loop().time()
        await cluster.leader(without=[old])
        assert asyncio.get_running_loop().time() - started_at < 1.5
        old.process.start()
        await cluster.write(b"a")
        await cluster.level()

    slow = raft_config(heartbeat_timeout_s=5.0, election_timeout_s=5.0, leader_lease_timeout_s=2.5)
    simulate(scenario, count=3, config=slow)


async def disturb(cluster, rng, rounds):
    world = cluster.world
    for _ in range(rounds):
        member = cluster[rng.randint(1, 3)]
        kind = rng.choice(["kill", "pause", "cut", "snapshot", "transfer"])
        if kind == "kill":
            member.kill()
            await asyncio.sleep(rng.uniform(0.1, 3))
            member.process.start()
        elif kind == "pause":
            member.process.pause()
            await asyncio.sleep(rng.uniform(0.1, 3))
            member.process.resume()
        elif kind == "cut":
            other_hosts = [f"10.0.0.{n}" for n in (1, 2, 3) if n != member.number]
            world.network.partition([[f"10.0.0.{member.number}"], other_hosts])
            await asyncio.sleep(rng.uniform(0.1, 3))
            world.network.heal()
        else:
            call = (lambda node: node.take_snapshot()) if kind == "snapshot" else (lambda n: n.transfer_leadership())
            with contextlib.suppress(RaftError, RPCError):
                if member.node is not None:
                    await member.do(call)
        await asyncio.sleep(rng.uniform(0.1, 2))


async def keep_writing(cluster, acknowledged, stop):
    number = 0
    while not stop.is_set():
        number += 1
        data = b"w%d" % number
        for member in cluster.alive():
            if member.node.is_leader and not member.process.paused:
                with contextlib.suppress(RaftError, RPCError, ProcessKilled, TimeoutError):
                    async with asyncio.timeout(2):
                        await member.do(lambda node, data=data: node.apply(7, data))
                        acknowledged.append(b"\x07" + data)
                break
        await asyncio.sleep(0.01)


@pytest.mark.heavy_variants
@pytest.mark.parametrize("seed", range(4))
def test_acknowledged_writes_survive_kills_pauses_and_partitions(seed):
    async def scenario(cluster):
        await cluster.boot()
        acknowledged, stop = [], asyncio.Event()
        writer = asyncio.get_running_loop().create_task(keep_writing(cluster, acknowledged, stop))
        await disturb(cluster, cluster.world.draw("faults"), 12)
        stop.set()
        await writer
        await cluster.write(b"end")
        await cluster.level()
        items = cluster[1].machine.items
        assert len(acknowledged) > 50
        assert [item for item in items if item in set(acknowledged)] == acknowledged
        assert len(set(items)) == len(items)

    simulate(scenario, seed=seed, clean=False, count=3, config=raft_config(trailing_logs=20))


def test_rejected_snapshot_install_returns_fsm_error():
    async def scenario(cluster):
        leader = await cluster.boot()
        follower = next(m for m in cluster.alive() if m is not leader)
        message = InstallSnapshotRequest(
            protocol_version=3,
            term=leader.node.term,
            leader=f"10.0.0.{leader.number}:8300".encode(),
            last_log_index=1000,
            last_log_term=leader.node.term,
            configuration=msgpack.encode(configuration(1, 2, 3)),
            configuration_index=1,
            size=3,
        )

        async def send(node):
            reader, writer = await open_stream(leader.net, f"10.0.0.{follower.number}", 8300)
            writer.write(b"\x01" + encode_request(message) + b"bad" + encode_request(TimeoutNowRequest()))
            decoder, answers = ReplyDecoder(), []
            for request in (InstallSnapshotRequest, TimeoutNowRequest):
                while (answer := decoder.next(request)) is None:
                    decoder.feed(await reader.read(1000))
                answers.append(answer)
            writer.close()
            await writer.wait_closed()
            return answers

        (error, response), (next_error, _) = await leader.do(send)
        assert error.startswith("failed to restore snapshot ")
        assert error.endswith(": bad state")
        assert response.success is False
        assert next_error != ""
        assert not follower.disk.snapshots
        await cluster.write(b"a")
        await cluster.level()
        follower.log.lines.clear()

    simulate(scenario, count=3)


@pytest.mark.parametrize(("is_consul", "least_s", "most_s"), [(True, 0.4, 0.9), (False, 0, 0.1)])
def test_only_the_response_to_consuls_handover_is_held_back(is_consul, least_s, most_s):
    async def scenario(cluster):
        leader = await cluster.boot()
        follower = next(m for m in cluster.alive() if m is not leader)
        await until(lambda: follower.disk.hard_state.log_id)
        await cluster.level()
        request = TimeoutNowRequest(protocol_version=3, log_id=None if is_consul else follower.disk.hard_state.log_id)

        async def hand_over(node):
            reader, writer = await open_stream(leader.net, f"10.0.0.{follower.number}", 8300)
            asked_at = asyncio.get_running_loop().time()
            writer.write(b"\x01" + encode_request(request))
            decoder = ReplyDecoder()
            while (answer := decoder.next(TimeoutNowRequest)) is None:
                decoder.feed(await reader.read(1000))
            waited_s = asyncio.get_running_loop().time() - asked_at
            writer.close()
            await writer.wait_closed()
            return answer[0], waited_s

        error, waited_s = await leader.do(hand_over)
        assert error == ""
        assert least_s <= waited_s < most_s
        await until(lambda: follower.node.is_leader)

    simulate(scenario, count=3)


def test_last_survivor_resumes_after_recovery():
    async def at_once(work):
        return work()

    async def scenario(cluster):
        await cluster.boot()
        for n in range(5):
            await cluster.write(b"%d" % n)
        await cluster.level()
        for member in cluster.members.values():
            member.kill()
        survivor = cluster[1]
        storage = MemoryRaftStorage(survivor.disk, blocking=at_once)
        await recover(storage, ListMachine(), configuration(1), blocking=at_once, log=Recorder())
        survivor.process.start()
        await cluster.write(b"after")
        assert survivor.machine.items == [b"\x07%d" % n for n in range(5)] + [b"\x07after"]

    simulate(scenario, count=3, clean=False)


def test_fsm_apply_failure_is_fatal():
    async def scenario(cluster):
        leader = await cluster.boot()

        def apply(entry):
            raise ValueError("unknown command")

        leader.machine.apply = apply
        with pytest.raises(RaftError, match="already shutdown"):
            await leader.do(lambda node: node.apply(7, b"x"))
        assert [str(error) for error in leader.fatal] == ["unknown command"]
        assert leader.events[-1][0] is False
        leader.log.lines.clear()

    simulate(scenario, count=1)
