"""Damaged raft files are set aside whole, whenever the process is killed."""

import asyncio
import contextlib
import os
import sqlite3
from types import SimpleNamespace

import pytest

from pyconsul_agent.errors import RaftError, StorageDamaged, StorageError
from pyconsul_agent.ops.cluster.recovery import recoverable_data
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft.types import HardState, InitialState
from pyconsul_agent.runtime.raft import recovery, set_aside
from pyconsul_agent.runtime.raft.disk import Persister
from pyconsul_agent.runtime.raft.storage import SqliteRaftStorage
from pyconsul_agent.structs.raft import DIVERGED_PREFIX, Configuration, LogEntry, LogState, Server, SnapshotMeta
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


def test_hard_state_survives_restart(tmp_path):
    use(tmp_path, fill)
    assert use(tmp_path, load).hard_state == HARD_STATE


@pytest.mark.parametrize("damage", DAMAGES)
def test_damage_leaves_empty_log_marked_incomplete(tmp_path, damage):
    use(tmp_path, fill)
    DAMAGES[damage](tmp_path)
    assert use(tmp_path, rebuild) == AFTER_LOSS
    assert use(tmp_path, load) == AFTER_LOSS
    assert {"log.sqlite", "reached", "snapshots"} <= set(os.listdir(tmp_path / "damaged-1"))


GOOD_PREFIXES = {
    "an entry's data": 29,
    "an entry's type": 29,
    "a missing entry": 29,
    "a missing tail": 30,
    "the log's ID": 40,
    "a missing table": 40,
    "the file's header": 20,
    "a missing file": 20,
    "the snapshot": 0,
}


class Counter:
    """A state machine that counts the entries that it applies after its snapshot."""

    def __init__(self):
        self.state, self.applied = b"", 0

    def restore(self, chunks, bytes_max=None, drops_unknown=False):
        restored_state = b"".join(chunks)
        return lambda: setattr(self, "state", restored_state)

    def apply(self, entry):
        self.applied += 1

    def snapshot(self):
        return lambda: [self.state, b"+%d" % self.applied]


async def recover(storage):
    async def on_this_thread(job):
        return job()

    single_server = Configuration(servers=(Server(id="a", address="a:1"),))
    await recovery.recover(storage, Counter(), single_server, blocking=on_this_thread, log=Recorder())


@pytest.mark.parametrize("is_set_aside", [False, True])
@pytest.mark.parametrize("damage", DAMAGES)
def test_recovery_keeps_the_good_prefix_of_a_damaged_log(tmp_path, damage, is_set_aside):
    use(tmp_path, fill)
    DAMAGES[damage](tmp_path)
    if is_set_aside:
        use(tmp_path, rebuild)
    inspection, last = use(tmp_path, recoverable_data.inspect_stopped_server), GOOD_PREFIXES[damage]
    assert (inspection.best.index, inspection.best.reached, inspection.is_complete) == (last, 40, False)
    if not last:
        with pytest.raises(RaftError, match="no initial state"):
            use(tmp_path, recover)
        return
    use(tmp_path, recover)
    state = use(tmp_path, load)
    assert (state.snapshot.index, state.unproven, state.hard_state.log_state) == (last, True, LogState.COMPLETE)
    assert (tmp_path / "snapshots" / state.snapshot.id / "state.bin").read_bytes() == b"state+%d" % (last - 20)


def test_recovery_prefers_entries_received_after_damage(tmp_path):
    async def catch_up_partly(storage):
        await rebuild(storage)
        await storage.commit(entries=[LogEntry(index=index, term=7, data=b"x") for index in range(1, 36)])

    use(tmp_path, fill)
    DAMAGES["an entry's data"](tmp_path)
    use(tmp_path, catch_up_partly)
    use(tmp_path, recover)
    assert use(tmp_path, load).snapshot.index == 35


def test_commit_index_is_persisted_and_clamped_by_a_truncation(tmp_path):
    async def commit_more(storage):
        await storage.load()
        storage.note_committed(40)
        await storage.commit(entries=[LogEntry(index=41, term=7)])

    async def truncate(storage):
        await storage.load()
        await storage.commit(truncate_from=31)

    use(tmp_path, fill)
    use(tmp_path, commit_more)
    assert use(tmp_path, load).committed == 40
    use(tmp_path, truncate)
    assert use(tmp_path, load).committed == 30


def test_diverged_log_is_kept_but_not_used_for_recovery(tmp_path):
    async def diverge(storage):
        await storage.load()
        await storage.set_aside(DIVERGED_PREFIX)

    use(tmp_path, fill)
    use(tmp_path, diverge)
    assert use(tmp_path, load) == AFTER_LOSS
    assert use(tmp_path / "diverged-1", load).last_index == 40
    assert use(tmp_path, recoverable_data.inspect_stopped_server).best.index == 0


def test_damage_covered_by_snapshot_loses_nothing(tmp_path):
    use(tmp_path, fill)
    execute(tmp_path, "UPDATE log SET data = x'79' WHERE idx = 15")
    state = use(tmp_path, load)
    assert (state.first_index, state.last_index, state.hard_state) == (16, 40, HARD_STATE)


@pytest.mark.parametrize("syncs", range(7))
def test_setting_damaged_log_aside_completes_after_crash_at_any_sync(tmp_path, monkeypatch, syncs):
    use(tmp_path, fill)
    DAMAGES["an entry's data"](tmp_path)
    allowed = iter(range(syncs))

    def sync_or_die(_):
        if next(allowed, None) is None:
            raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(set_aside, "fsync", sync_or_die)
        patch.setattr(set_aside, "sync_directory", sync_or_die)
        patch.setattr("pyconsul_agent.runtime.raft.storage.sync_directory", sync_or_die)
        with pytest.raises(Killed):
            use(tmp_path, rebuild)
    assert use(tmp_path, rebuild) == AFTER_LOSS
    assert [path.name for path in tmp_path.glob("damaged-*")] == ["damaged-1"]
    with pytest.raises(StorageDamaged, match="entry 30"):
        use(tmp_path / "damaged-1", load)


def test_repeated_damage_requires_operator(tmp_path):
    use(tmp_path, fill)
    for _ in range(set_aside.DIRECTORIES_MAX):
        DAMAGES["the file's header"](tmp_path)
        use(tmp_path, rebuild)
    DAMAGES["the file's header"](tmp_path)
    with pytest.raises(StorageError, match="damaged again, after 3 were set aside: check the disk"):
        use(tmp_path, rebuild)


@pytest.mark.parametrize(
    ("own_id", "configuration_index", "is_set_aside"),
    [
        pytest.param("a", 15, False, id="the others have left"),
        pytest.param("a", 1, True, id="the damage may hide that others joined the founder"),
        pytest.param("b", 15, True, id="this server joined later"),
    ],
)
def test_last_server_does_not_wait_for_servers_that_have_left(tmp_path, own_id, configuration_index, is_set_aside):
    async def date_the_configuration(storage):
        snapshot = (await storage.load()).snapshot
        await storage.amend_snapshot(replace(snapshot, configuration_index=configuration_index))

    async def start(storage):
        persister = Persister(storage, None, None, Recorder(), SimpleNamespace(monotonic=None), None)
        with contextlib.suppress(StorageDamaged):
            await persister.load(lambda: True, own_id)

    use(tmp_path, fill)
    use(tmp_path, date_the_configuration)
    DAMAGES["a missing tail"](tmp_path)
    use(tmp_path, start)
    assert (tmp_path / "damaged-1").exists() == is_set_aside
