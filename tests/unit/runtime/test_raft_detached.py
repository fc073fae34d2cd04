"""A running server whose Raft files are deleted, moved or replaced acknowledges nothing, and keeps its state."""

import asyncio
import shutil
from contextlib import asynccontextmanager

import pytest

from pyconsul_agent.errors import StorageError
from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.types import HardState
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.runtime.raft.storage import SqliteRaftStorage
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from tests.support.loops import run_sim
from tests.support.raft_cluster import ListMachine, Recorder, configuration, resolve, server, until


async def on_this_thread(work):
    return work()


def simulate(scenario):
    """Run `scenario(env)` in simulated time. The files are real."""

    async def whole(world):
        process = world.process("10.0.0.1", main)
        await process.wait()
        if outcomes != [None]:
            raise outcomes[0]

    async def main(env):
        outcomes.extend(await asyncio.gather(scenario(env), return_exceptions=True))

    outcomes = []
    run_sim(1, whole)


@asynccontextmanager
async def running_server(env, directory):
    """Yield a sole leader and its state machine. Its log keeps no entries that a snapshot covers."""
    machine, log, fatal_errors = ListMachine(), Recorder(), []
    node = RaftNode(
        config=RaftConfig(trailing_logs=0),
        local_server=server(1),
        storage=SqliteRaftStorage(str(directory), blocking=on_this_thread, wall_ns=env.clock.wall_ns, log=log),
        fsm=machine,
        dialer=ServerDialer(env.net),
        clock=env.clock,
        blocking=on_this_thread,
        random=env.random,
        log=log,
        resolve=resolve,
        fatal=fatal_errors.append,
    )
    await node.start()
    try:
        if not node.last_index:
            await node.bootstrap(configuration(1))
        await until(lambda: node.is_leader)
        await node.barrier()
        yield node, machine
    finally:
        await node.stop()
    assert not fatal_errors


async def assert_never_returns(operation):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(operation, 120)


def replace_by_copy(path):
    original = path.rename(path.with_name("original"))
    (shutil.copytree if original.is_dir() else shutil.copy)(original, path)


MISTAKES = {
    "database deleted": lambda raft: (raft / "log.sqlite").unlink(),
    "database replaced": lambda raft: replace_by_copy(raft / "log.sqlite"),
    "WAL deleted": lambda raft: (raft / "log.sqlite-wal").unlink(),
    "WAL replaced": lambda raft: replace_by_copy(raft / "log.sqlite-wal"),
    "raft deleted": shutil.rmtree,
    "raft moved": lambda raft: raft.rename(raft.with_name("moved")),
    "raft replaced": replace_by_copy,
    "data deleted": lambda raft: shutil.rmtree(raft.parent),
    "data replaced": lambda raft: replace_by_copy(raft.parent),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_detached_log_acknowledges_no_write_and_the_state_can_be_saved(tmp_path, mistake):
    async def scenario(env):
        async with running_server(env, raft := tmp_path / "data" / "raft") as (node, _):
            await node.apply(7, b"acknowledged")
            MISTAKES[mistake](raft)
            await assert_never_returns(node.apply(7, b"held"))
            assert str(raft / "log.sqlite") in node.storage.detached_reason
            restored = ListMachine()
            restored.restore((await node.open_snapshot()).chunks())()
            assert restored.items == [b"\x07acknowledged"]

    simulate(scenario)


def test_detached_log_acknowledges_no_vote(tmp_path):
    async def scenario(env):
        async with running_server(env, raft := tmp_path / "raft") as (node, _):
            shutil.rmtree(raft)
            await assert_never_returns(node.storage.commit(hard_state=HardState(term=9, vote_term=9, voted_for=b"b")))

    simulate(scenario)


def test_no_snapshot_is_stored_without_its_log(tmp_path):
    async def scenario(env):
        async with running_server(env, raft := tmp_path / "raft") as (node, _):
            shutil.rmtree(raft)
            with pytest.raises(StorageError, match="deleted"):
                await node.take_snapshot()
            await node.open_snapshot()
            assert not raft.exists()

    simulate(scenario)


def test_idle_server_notices_a_move_and_resumes_when_it_is_undone(tmp_path):
    async def scenario(env):
        async with running_server(env, raft := tmp_path / "raft") as (node, _):
            moved = raft.rename(tmp_path / "moved")
            await until(lambda: node.storage.detached_reason)
            write = asyncio.ensure_future(node.apply(7, b"held"))
            await assert_never_returns(asyncio.shield(write))
            moved.rename(raft)
            await write
            assert node.storage.detached_reason is None
        async with running_server(env, raft) as (_, machine):
            assert machine.items == [b"\x07held"]

    simulate(scenario)


def test_stopping_leaves_a_replacement_log_intact(tmp_path):
    async def scenario(env):
        async with running_server(env, raft := tmp_path / "raft") as (node, _):
            await node.apply(7, b"copied")
            replace_by_copy(raft)
        async with running_server(env, raft) as (_, machine):
            assert machine.items == [b"\x07copied"]

    simulate(scenario)


@pytest.mark.gate
def test_relative_symlinked_directory_is_detached_only_when_the_link_changes(tmp_path, monkeypatch):
    async def scenario(env):
        async with running_server(env, "link/raft") as (node, _):
            await node.apply(7, bytes(12 << 20))  # large enough for a checkpoint, and for a vacuum afterwards
            await node.take_snapshot()
            await node.barrier()
            await node.storage.release_space()
            monkeypatch.chdir("/")
            await asyncio.wait_for(node.barrier(), 1)
            link.unlink()
            await assert_never_returns(node.barrier())

    (tmp_path / "data").mkdir()
    (link := tmp_path / "link").symlink_to("data")
    monkeypatch.chdir(tmp_path)
    simulate(scenario)


@pytest.mark.parametrize("later_writes", [0, 1])
@pytest.mark.parametrize("pattern", ["snapshots", "snapshots/*", "snapshots/*/state.bin", "snapshots/*/meta.json"])
def test_deleted_snapshot_is_replaced(tmp_path, pattern, later_writes):
    async def scenario(env):
        async with running_server(env, raft := tmp_path / "raft") as (node, _):
            await node.apply(7, b"compacted")
            await node.take_snapshot()
            for _ in range(later_writes):
                await node.apply(7, b"later")
            (path,) = raft.glob(pattern)
            path.rename(tmp_path / "trash")
            await asyncio.sleep(60)
            assert len(list(raft.glob(pattern))) == 1
            assert node.snapshot_repair_error is None
        async with running_server(env, raft) as (_, machine):
            assert machine.items == [b"\x07compacted"] + [b"\x07later"] * later_writes

    simulate(scenario)


def test_failure_to_replace_a_snapshot_is_reported_until_it_succeeds(tmp_path):
    async def scenario(env):
        async with running_server(env, tmp_path) as (node, _):
            await node.take_snapshot()
            shutil.rmtree(snapshots := tmp_path / "snapshots")
            snapshots.touch()
            await until(lambda: node.snapshot_repair_error)
            snapshots.unlink()
            await until(lambda: node.snapshot_repair_error is None)

    simulate(scenario)


def test_snapshot_deleted_just_before_a_stop_is_replaced(tmp_path):
    async def scenario(env):
        async with running_server(env, tmp_path) as (node, _):
            await node.apply(7, b"compacted")
            await node.take_snapshot()
            await node.apply(7, b"later")
            shutil.rmtree(tmp_path / "snapshots")
        async with running_server(env, tmp_path) as (_, machine):
            assert machine.items == [b"\x07compacted", b"\x07later"]

    simulate(scenario)
