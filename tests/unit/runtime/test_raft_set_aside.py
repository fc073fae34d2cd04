"""Damaged raft files are set aside whole, whenever the process is killed."""

import asyncio
import os
import sqlite3

import pytest

from pyconsul_agent.errors import StorageDamaged, StorageError
from pyconsul_agent.raft.types import HardState, InitialState
from pyconsul_agent.runtime.raft import set_aside
from pyconsul_agent.runtime.raft.storage import SqliteRaftStorage
from pyconsul_agent.structs.raft import Configuration, LogEntry, LogState, Server, SnapshotMeta
from tests.support.raft_cluster import Recorder

HARD_STATE = HardState(7, 7, b"10.0.0.1:8300", b"the log's ID")
AFTER_LOSS = InitialState(hard_state=HardState(term=7, log_state=LogState.LOST))


class Killed(BaseException):
    """Stands for the end of the process."""


def use(directory, work):
    """Run `work(storage)` on a storage of its own, and return the result."""

    async def on_this_thread(job):
        return job()

    async def run():
        storage = SqliteRaftStorage(str(directory), blocking=on_this_thread, wall_ns=lambda: 1, log=Recorder())
        try:
            return await work(storage)
        finally:
            await storage.close()

    return asyncio.run(run())


async def fill(storage):
    """Store 40 entries, and a snapshot of the first 20."""
    await storage.load()
    entries = [LogEntry(index=index, term=7, data=b"x" * 300) for index in range(1, 41)]
    await storage.commit(hard_state=HARD_STATE, entries=entries)
    meta = SnapshotMeta(index=20, term=7, configuration=Configuration(servers=(Server(id="a", address="a:1"),)))
    await storage.create_snapshot(meta, lambda: [b"state"])
    await storage.commit(compact_to=10)


async def load(storage):
    return await storage.load()


async def rebuild(storage):
    """Do what a server with peers does at its start."""
    try:
        return await storage.load()
    except StorageDamaged:
        await storage.set_aside()
        return await storage.load()


def execute(directory, statement):
    connection = sqlite3.connect(directory / "log.sqlite", isolation_level=None)
    connection.execute(statement)
    connection.close()


DAMAGES = {
    "an entry's data": lambda raft: execute(raft, "UPDATE log SET data = x'79' WHERE idx = 30"),
    "an entry's type": lambda raft: execute(raft, "UPDATE log SET term = 'seven' WHERE idx = 30"),
    "a missing entry": lambda raft: execute(raft, "DELETE FROM log WHERE idx = 30"),
    "a missing tail": lambda raft: execute(raft, "DELETE FROM log WHERE idx > 30"),
    "the log's ID": lambda raft: execute(raft, "UPDATE standing SET log_id = x'00'"),
    "a missing table": lambda raft: execute(raft, "DROP TABLE hard_state"),
    "the file's header": lambda raft: (raft / "log.sqlite").write_bytes(b"no database" * 500),
    "a missing file": lambda raft: (raft / "log.sqlite").unlink(),
    "the snapshot": lambda raft: next(raft.glob("snapshots/*/state.bin")).write_bytes(b"stale"),
}


def test_the_standing_survives_a_restart(tmp_path):
    use(tmp_path, fill)
    assert use(tmp_path, load).hard_state == HARD_STATE


@pytest.mark.parametrize("damage", DAMAGES)
def test_damage_leaves_an_empty_log_that_knows_of_its_loss(tmp_path, damage):
    use(tmp_path, fill)
    DAMAGES[damage](tmp_path)
    assert use(tmp_path, rebuild) == AFTER_LOSS
    assert use(tmp_path, load) == AFTER_LOSS
    assert {"log.sqlite", "reached", "snapshots"} <= set(os.listdir(tmp_path / "damaged-1"))


def test_damaged_entries_that_a_snapshot_covers_cost_nothing_else(tmp_path):
    use(tmp_path, fill)
    execute(tmp_path, "UPDATE log SET data = x'79' WHERE idx = 15")
    state = use(tmp_path, load)
    assert (state.first_index, state.last_index, state.hard_state) == (16, 40, HARD_STATE)


@pytest.mark.parametrize("syncs", range(7))
def test_a_kill_at_any_step_ends_the_same_way(tmp_path, monkeypatch, syncs):
    use(tmp_path, fill)
    DAMAGES["an entry's data"](tmp_path)
    allowed = iter(range(syncs))

    def sync_or_die(_):
        if next(allowed, None) is None:
            raise Killed

    with monkeypatch.context() as patched:
        patched.setattr(set_aside, "fsync", sync_or_die)
        patched.setattr(set_aside, "sync_directory", sync_or_die)
        patched.setattr("pyconsul_agent.runtime.raft.storage.sync_directory", sync_or_die)
        with pytest.raises(Killed):
            use(tmp_path, rebuild)
    assert use(tmp_path, rebuild) == AFTER_LOSS
    assert [path.name for path in tmp_path.glob("damaged-*")] == ["damaged-1"]
    with pytest.raises(StorageDamaged, match="entry 30"):
        use(tmp_path / "damaged-1", load)


def test_a_disk_that_keeps_damaging_logs_needs_an_operator(tmp_path):
    use(tmp_path, fill)
    for _ in range(set_aside.DIRECTORIES_MAX):
        DAMAGES["the file's header"](tmp_path)
        use(tmp_path, rebuild)
    DAMAGES["the file's header"](tmp_path)
    with pytest.raises(StorageError, match="damaged again, after 3 were set aside: check the disk"):
        use(tmp_path, rebuild)
