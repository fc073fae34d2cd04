"""peers.json: what is asked for, what is refused, and what is there afterwards."""

import asyncio
import json

import pytest

from pyconsul_agent.env.real import RealFiles, real_env
from pyconsul_agent.errors import ConfigError, RaftError
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft.types import HardState
from pyconsul_agent.runtime.raft import recovery as raft_recovery
from pyconsul_agent.runtime.raft.memory_storage import MemoryRaftStorage, RaftDisk
from pyconsul_agent.runtime.raft.storage import SqliteRaftStorage
from pyconsul_agent.server.membership.recovery import recover_if_requested
from pyconsul_agent.sim.cluster import DATA_DIR, Cluster
from pyconsul_agent.sim.disk import SimFiles
from pyconsul_agent.state import kv
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import Configuration, EntryType, LogEntry, Server, SnapshotMeta, Suffrage
from pyconsul_agent.structs.requests import KVSRequest
from pyconsul_agent.wire.msgpack import encode
from tests.support.loops import run_async, run_sim
from tests.support.raft_cluster import ListMachine, Recorder

SINGLE_SERVER = Configuration(servers=(Server(id="a", address="10.0.0.1:8300"),))


async def run_inline(work):
    return work()


def peers_json(*rows):
    return json.dumps(rows).encode()


def test_peers_file_is_removed_before_first_start(tmp_path):
    files, directory = RealFiles(), str(tmp_path)
    (tmp_path / "peers.json").write_bytes(peers_json("10.0.0.1:8300"))
    assert raft_recovery.requested_configuration(files, directory) is None
    assert not (tmp_path / "peers.json").exists()
    assert (tmp_path / "peers.info").exists()


def test_peers_file_stays_until_recovery_finishes(tmp_path):
    files, directory = RealFiles(), str(tmp_path)
    assert raft_recovery.requested_configuration(files, directory) is None
    (tmp_path / "peers.json").write_bytes(peers_json({"id": "a", "address": "10.0.0.1:8300", "non_voter": False}))
    for _ in range(2):
        assert raft_recovery.requested_configuration(files, directory) == SINGLE_SERVER
    raft_recovery.remove_peers_file(files, directory)
    assert raft_recovery.requested_configuration(files, directory) is None


def test_both_peers_file_formats_are_read():
    rows = peers_json({"id": "a", "address": "x:1"}, {"id": "b", "address": "y:1", "non_voter": True})
    assert [s.suffrage for s in raft_recovery.parse_peers(rows).servers] == [Suffrage.VOTER, Suffrage.NONVOTER]
    assert raft_recovery.parse_peers(peers_json("x:1")).servers == (Server(id="x:1", address="x:1"),)


@pytest.mark.parametrize(
    "data",
    [
        b"{",
        b"{}",
        b"[]",
        b"[1]",
        peers_json({"id": "a"}),
        peers_json({"id": "a", "address": 1}),
        peers_json("x:1", "x:1"),
        peers_json({"id": "a", "address": "x:1", "non_voter": True}),
        peers_json({"id": "a", "address": "x:1", "non_voter": "no"}),
    ],
)
def test_invalid_peers_file_is_rejected(data):
    with pytest.raises(ConfigError, match=r"peers\.json"):
        raft_recovery.parse_peers(data)


def test_recovery_compacts_log_into_snapshot_with_new_configuration():
    disk = RaftDisk(hard_state=HardState(4))
    old = replace(SINGLE_SERVER, servers=(Server(id="z", address="10.0.0.9:8300"),))

    def storage():
        return MemoryRaftStorage(disk, blocking=run_inline)

    async def scenario():
        machine = ListMachine()
        machine.items = [b"\x07a"]
        meta = SnapshotMeta(index=5, term=2, configuration=old, configuration_index=1)
        await storage().create_snapshot(meta, machine.snapshot())
        log = [
            LogEntry(index=5, term=2, data=b"\x07a"),
            LogEntry(index=6, term=3, type=EntryType.NOOP),
            LogEntry(index=7, term=3, data=b"\x07b"),
        ]
        await storage().commit(entries=log)
        for _ in range(2):  # as after a crash before the request was removed
            await raft_recovery.recover(storage(), ListMachine(), SINGLE_SERVER, blocking=run_inline, log=Recorder())
            machine = ListMachine()
            machine.restore((await storage().open_snapshot("")).chunks())()
            assert machine.items == [b"\x07a", b"\x07b"]
        state = await storage().load()
        assert (state.snapshot.index, state.snapshot.term, state.snapshot.configuration) == (7, 3, SINGLE_SERVER)
        assert (state.snapshot.configuration_index, state.last_index, state.hard_state) == (1, 0, HardState(4))

    asyncio.run(scenario())


def test_recovery_rejects_server_without_state():
    async def scenario():
        storage = MemoryRaftStorage(RaftDisk(), blocking=run_inline)
        with pytest.raises(RaftError, match="refused to recover cluster with no initial state"):
            await raft_recovery.recover(storage, ListMachine(), SINGLE_SERVER, blocking=run_inline, log=Recorder())

    asyncio.run(scenario())


# --- at a server's start -------------------------------------------------------------------------------------------


def kv_entry(index, key):
    data = bytes([CommandType.KVS]) + encode(KVSRequest(op="set", dir_ent=DirEntry(key=key, value=b"v")))
    return LogEntry(index=index, term=3, data=data)


def test_startup_recovers_data_dir_and_removes_recovery_request(tmp_path):
    directory = str(tmp_path / "raft")

    async def scenario():
        env, log = real_env(), Recorder()

        def storage():
            worker = env.blocking.worker("raft log")
            return SqliteRaftStorage(directory, blocking=worker, wall_ns=env.clock.wall_ns, log=log)

        assert not await recover_if_requested(env, directory, storage, log)
        before = storage()
        await before.load()
        await before.commit(hard_state=HardState(3), entries=[kv_entry(1, b"a"), kv_entry(2, b"b")])
        await before.close()
        assert not await recover_if_requested(env, directory, storage, log)

        env.files.write_atomic(f"{directory}/peers.json", b"[{]")
        with pytest.raises(ConfigError, match=r"^recovery failed to parse peers\.json: not JSON"):
            await recover_if_requested(env, directory, storage, log)
        env.files.write_atomic(f"{directory}/peers.json", peers_json({"id": "a", "address": "10.0.0.1:8300"}))
        assert await recover_if_requested(env, directory, storage, log)
        assert not env.files.exists(f"{directory}/peers.json")
        assert not await recover_if_requested(env, directory, storage, log)

        after = storage()
        state = await after.load()
        assert (state.snapshot.index, state.snapshot.term, state.snapshot.configuration) == (2, 3, SINGLE_SERVER)
        assert (state.last_index, state.hard_state.term) == (0, 3)
        machine, source = StateMachine(Store(), env.clock.monotonic, warn=log.warn), await after.open_snapshot("")
        machine.restore(source.chunks())()
        assert [kv.get(machine.store, WatchSet(), key)[1].value for key in (b"a", b"b")] == [b"v", b"v"]
        await source.close()
        await after.close()
        await env.blocking.close()

    run_async(scenario())


def test_startup_reports_nothing_to_recover(tmp_path):
    directory = str(tmp_path)

    async def scenario():
        env = real_env()
        env.files.write_atomic(f"{directory}/peers.info", b"")
        env.files.write_atomic(f"{directory}/peers.json", peers_json("10.0.0.1:8300"))
        with pytest.raises(RaftError, match=r"^recovery failed: refused to recover cluster with no initial state"):
            await recover_if_requested(
                env, directory, lambda: MemoryRaftStorage(RaftDisk(), blocking=run_inline), Recorder()
            )
        assert env.files.exists(f"{directory}/peers.json")
        await env.blocking.close()

    run_async(scenario())


def test_peers_json_recovers_sole_survivor_without_data_loss():
    async def scenario(world):
        cluster = Cluster(world)
        cluster.add_example_nodes(performance={"raft_multiplier": 1})
        cluster.start()
        leader = await cluster.ready()
        await cluster.until("three voters", lambda: len(leader.raft.configuration()[0].servers) == 3, 30)
        answer = await leader.process.call(lambda: leader.raft.apply(CommandType.KVS, kv_entry(0, b"kept").data[1:]))
        assert not isinstance(answer, Exception)
        survivor = next(node for node in cluster.servers if node is not leader)
        await cluster.until("caught up", lambda: survivor.raft.last_index == leader.raft.last_index, 30)
        for node in cluster.nodes.values():
            await node.stop()

        files = SimFiles(survivor.host.disk)
        assert files.exists(f"{DATA_DIR}/raft/peers.info")
        row = {"id": survivor.agent.node_id, "address": f"{survivor.ip}:8300"}
        files.write_atomic(f"{DATA_DIR}/raft/peers.json", peers_json(row))
        survivor.start()
        assert await cluster.ready() is survivor
        assert [server.address for server in survivor.raft.configuration()[0].servers] == [f"{survivor.ip}:8300"]
        assert kv.get(survivor.server.machine.store, WatchSet(), b"kept")[1].value == b"v"
        assert not files.exists(f"{DATA_DIR}/raft/peers.json")
        await cluster.stop()

    run_sim(11, scenario)


@pytest.mark.heavy_variants
@pytest.mark.parametrize("never_committed", [1, 12, 60])
def test_former_leader_adopts_best_survivor_state(never_committed):
    """Its log ends before, near and far behind the other one's, in an older term."""

    def put(node, key):
        return node.process.call(lambda: node.raft.apply(CommandType.KVS, kv_entry(0, key).data[1:]))

    def holds(node, key):
        return kv.get(node.server.machine.store, WatchSet(), key)[1] is not None

    async def scenario(world):
        cluster = Cluster(world)
        cluster.add_example_nodes(servers=5, performance={"raft_multiplier": 1})
        cluster.start()
        former = await cluster.ready()

        def voters():
            return [server for server in former.raft.configuration()[0].servers if server.suffrage == Suffrage.VOTER]

        await cluster.until("five voters", lambda: len(voters()) == 5, 60)
        cluster.isolate(former)
        lost_writes = [put(former, b"never") for _ in range(never_committed)]
        await asyncio.gather(*lost_writes, return_exceptions=True)
        await former.stop()
        await cluster.until("another leader", lambda: cluster.leader, 30)
        world.network.heal()  # earlier, what it had sent could still arrive and be committed
        best = cluster.leader
        await put(best, b"acknowledged")
        assert not holds(best, b"never")
        for node in cluster.nodes.values():
            await node.stop()

        rows = [{"id": node.agent.node_id, "address": f"{node.ip}:8300"} for node in (former, best)]
        for node in (former, best):
            SimFiles(node.host.disk).write_atomic(f"{DATA_DIR}/raft/peers.json", peers_json(*rows))
            node.start()
        assert await cluster.ready() is best
        await put(best, b"later")
        await cluster.until("both have the new write", lambda: holds(former, b"later"), 30)
        for node in (former, best):
            assert (holds(node, b"acknowledged"), holds(node, b"never")) == (True, False)
            assert len(node.raft.configuration()[0].servers) == 2
        await cluster.stop()

    run_sim(11, scenario)
