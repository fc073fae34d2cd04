"""Faults of the Raft directory: each is reported, and none makes a server drop good data or keep bad data."""

import errno
import os
import sqlite3
from contextlib import asynccontextmanager, closing
from types import SimpleNamespace

import pytest

from pyconsul_agent.errors import StorageDamaged, StorageError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft.types import HardState
from pyconsul_agent.runtime.raft import recovery, set_aside, snapshot_files
from pyconsul_agent.runtime.raft.storage import SqliteRaftStorage
from pyconsul_agent.structs.raft import Configuration, EntryType, LogEntry, LogState, Server, SnapshotMeta
from tests.support.raft_cluster import Recorder

CONFIGURATION = Configuration(servers=(Server(id="a", address="10.0.0.1:8300"),))
SURVIVORS = Configuration(servers=(Server(id="b", address="10.0.0.2:8300"),))
META = SnapshotMeta(index=5, term=2, configuration=CONFIGURATION, configuration_index=1)


async def on_this_thread(work):
    return work()


@asynccontextmanager
async def storage_in(directory):
    storage = SqliteRaftStorage(str(directory), blocking=on_this_thread, wall_ns=lambda: 1, log=Recorder())
    try:
        yield storage
    finally:
        await storage.close()


def make_entries(low, high, term=2):
    return [LogEntry(index=index, term=term, data=b"%d" % index) for index in range(low, high + 1)]


async def fill(storage):
    """Store entries 1 to 8, and a snapshot of the first five. Return the snapshot's metadata."""
    await storage.load()
    await storage.commit(hard_state=HardState(term=3), entries=make_entries(1, 8))
    return await storage.create_snapshot(META, lambda: [b"state"])


def failing_with(error):
    def fail(*args, **kwargs):
        raise error

    return fail


async def test_snapshot_that_cannot_be_opened_is_not_taken_for_damaged(tmp_path, monkeypatch):
    async with storage_in(tmp_path) as storage:
        await fill(storage)
    denial = PermissionError(errno.EACCES, "Permission denied")
    monkeypatch.setattr(snapshot_files, "open", failing_with(denial), raising=False)
    async with storage_in(tmp_path) as storage:
        with pytest.raises(StorageError, match="Permission denied") as caught:
            await storage.load()
    assert not isinstance(caught.value, StorageDamaged)


async def test_snapshot_with_unreadable_metadata_is_replaced_by_the_log(tmp_path):
    async with storage_in(tmp_path) as storage:
        meta = await fill(storage)
    (tmp_path / "snapshots" / meta.id / "meta.json").write_text("{")
    async with storage_in(tmp_path) as storage:
        state = await storage.load()
    assert (state.snapshot, state.first_index, state.last_index) == (None, 1, 8)


async def test_snapshot_may_use_only_half_of_the_free_space(tmp_path, monkeypatch):
    async with storage_in(tmp_path) as storage:
        meta = await fill(storage)
        monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_bavail=20, f_frsize=1))
        with pytest.raises(StorageError, match="larger than half of the free disk space"):
            await storage.create_snapshot(replace(META, index=8), lambda: [b"x" * 11])
    assert os.listdir(tmp_path / "snapshots") == [meta.id]


async def test_short_write_of_the_mark_fails_the_commit(tmp_path, monkeypatch):
    async with storage_in(tmp_path) as storage:
        await fill(storage)
        monkeypatch.setattr(os, "pwrite", lambda descriptor, data, offset: len(data) - 1)
        with pytest.raises(StorageError, match="short write"):
            await storage.commit(entries=make_entries(9, 9))


def sqlite_error(code):
    error = sqlite3.OperationalError("the disk failed")
    error.sqlite_errorcode = code
    return error


async def test_commits_continue_if_the_disk_is_too_full_to_release_space(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "pyconsul_agent.runtime.raft.storage.release_free_pages", failing_with(sqlite_error(sqlite3.SQLITE_FULL))
    )
    async with storage_in(tmp_path) as storage:
        await fill(storage)
        await storage.release_space()
        await storage.commit(entries=make_entries(9, 9))
    async with storage_in(tmp_path) as storage:
        state = await storage.load()
    assert state.last_index == 9


async def test_commits_stop_after_an_io_error_while_releasing_space(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "pyconsul_agent.runtime.raft.storage.release_free_pages", failing_with(sqlite_error(sqlite3.SQLITE_IOERR))
    )
    async with storage_in(tmp_path) as storage:
        await fill(storage)
        with pytest.raises(StorageError, match="the disk failed"):
            await storage.release_space()
        with pytest.raises(StorageError, match="an earlier commit failed"):
            await storage.commit(entries=make_entries(9, 9))


async def test_unreadable_configuration_entry_counts_as_damage(tmp_path):
    async with storage_in(tmp_path) as storage:
        await fill(storage)
        await storage.commit(entries=[LogEntry(index=9, term=2, type=EntryType.CONFIGURATION, data=b"\xc1")])
    async with storage_in(tmp_path) as storage:
        with pytest.raises(StorageDamaged, match="configuration entry 9"):
            await storage.load()


async def test_unreadable_set_aside_marker_moves_nothing(tmp_path):
    async with storage_in(tmp_path) as storage:
        await fill(storage)
    marker = tmp_path / set_aside.MARKER_FILE
    marker.write_text("elsewhere 3\n")
    async with storage_in(tmp_path) as storage:
        with pytest.raises(StorageError, match="is unreadable"):
            await storage.load()
    marker.unlink()
    async with storage_in(tmp_path) as storage:
        state = await storage.load()
    assert state.last_index == 8


async def test_salvage_ignores_entries_that_an_installed_snapshot_has_superseded(tmp_path):
    async with storage_in(tmp_path) as storage:
        await storage.load()
        await storage.commit(entries=make_entries(1, 5, term=1) + make_entries(6, 8, term=2))
        await storage.create_snapshot(META, lambda: [b"state"])
        log_copy = await storage.read_intact_log()
    assert log_copy.position == (2, 5)


async def test_salvage_stops_at_an_entry_from_an_earlier_term(tmp_path):
    async with storage_in(tmp_path) as storage:
        await storage.load()
        await storage.commit(entries=make_entries(6, 8, term=1))
        await storage.create_snapshot(META, lambda: [b"state"])
        log_copy = await storage.read_intact_log()
    assert log_copy.position == (2, 5)


class Concatenation:
    """A state machine that, like the real one, takes on a restored state only when it is told to swap."""

    def __init__(self):
        self.state = b""

    def restore(self, chunks, bytes_max=None, drops_unknown=False):
        restored_state = b"".join(chunks)
        return lambda: setattr(self, "state", restored_state)

    def apply(self, entry):
        self.state += entry.data

    def snapshot(self):
        return lambda: [self.state]


async def recover(storage):
    await recovery.recover(storage, Concatenation(), SURVIVORS, blocking=on_this_thread, log=Recorder())


async def damage_last_entry(directory):
    async with storage_in(directory) as storage:
        await fill(storage)
    with closing(sqlite3.connect(directory / "log.sqlite", isolation_level=None)) as connection:
        connection.execute("UPDATE log SET data = x'00' WHERE idx = 8")


async def recovered_data(directory):
    """Return the state that a recovery has left in the directory."""
    async with storage_in(directory) as storage:
        state = await storage.load()
    assert state.hard_state.log_state == LogState.COMPLETE
    assert state.snapshot.configuration == SURVIVORS
    return (directory / "snapshots" / state.snapshot.id / "state.bin").read_bytes()


async def test_recovery_from_a_damaged_log_starts_from_its_snapshot(tmp_path):
    await damage_last_entry(tmp_path)
    async with storage_in(tmp_path) as storage:
        await recover(storage)
    assert await recovered_data(tmp_path) == b"state67"


async def test_recovery_from_a_damaged_log_completes_after_a_crash_before_its_commit(tmp_path):
    await damage_last_entry(tmp_path)
    async with storage_in(tmp_path) as storage:
        storage.commit = failing_with(StorageError("crash"))
        with pytest.raises(StorageError, match="crash"):
            await recover(storage)
    first_snapshots = os.listdir(tmp_path / "snapshots")
    async with storage_in(tmp_path) as storage:
        await recover(storage)
    assert await recovered_data(tmp_path) == b"state67"
    assert os.listdir(tmp_path / "snapshots") == first_snapshots


async def test_recovery_prefers_a_leaders_later_snapshot_to_the_damaged_log(tmp_path):
    await damage_last_entry(tmp_path)
    async with storage_in(tmp_path) as storage:
        await storage.set_aside()
        await storage.load()
        await storage.create_snapshot(replace(META, index=20), lambda: [b"from the leader"])
    async with storage_in(tmp_path) as storage:
        await recover(storage)
    assert await recovered_data(tmp_path) == b"from the leader"
