"""The Raft log's file shrinks again, and truncating it needs no extra space."""

import os
import sqlite3
from contextlib import closing

import pytest

from pyconsul_agent.runtime.raft import log_space
from pyconsul_agent.runtime.raft.storage import SqliteRaftStorage
from pyconsul_agent.structs.raft import EntryType, LogEntry, SnapshotMeta
from tests.support.raft_cluster import Recorder

MIB = 2**20
COUNT = 24


async def on_this_thread(work):
    return work()


def make_storage(path):
    return SqliteRaftStorage(str(path), blocking=on_this_thread, wall_ns=lambda: 10**18, log=Recorder())


def size_of_log(path):
    return sum(file.stat().st_size for file in path.glob("log.sqlite*"))


async def fill(storage):
    for index in range(1, COUNT + 1):
        await storage.commit(entries=[LogEntry(index=index, term=1, type=EntryType.COMMAND, data=os.urandom(MIB))])
    await storage.create_snapshot(SnapshotMeta(index=COUNT, term=1), lambda: [b"state"])


@pytest.mark.heavy
async def test_truncation_needs_no_extra_space_and_the_file_shrinks(tmp_path):
    storage = make_storage(tmp_path)
    await storage.load()
    try:
        await fill(storage)
        before, (last,) = size_of_log(tmp_path), storage.reader.entries(COUNT, COUNT, MIB)
        await storage.commit(compact_to=COUNT - 1)
        assert size_of_log(tmp_path) < before + MIB
        await storage.release_space()
        assert (tmp_path / "log.sqlite").stat().st_size < log_space.KEPT_FREE_BYTES + 2 * MIB
        assert storage.reader.entries(COUNT, COUNT, MIB) == [last]
    finally:
        await storage.close()


@pytest.mark.heavy
async def test_mostly_empty_legacy_log_file_is_rebuilt_at_startup(tmp_path, monkeypatch):
    monkeypatch.setattr(log_space, "REBUILT_FREE_BYTES_MIN", 16 * MIB)
    with closing(sqlite3.connect(tmp_path / "log.sqlite")) as legacy_db:
        legacy_db.execute("PRAGMA journal_mode = WAL")
    storage = make_storage(tmp_path)
    await storage.load()
    await fill(storage)
    await storage.commit(compact_to=COUNT - 1)
    await storage.release_space()
    await storage.close()
    assert size_of_log(tmp_path) > COUNT * MIB

    storage = make_storage(tmp_path)
    state = await storage.load()
    await storage.close()
    assert (state.first_index, state.last_index) == (COUNT, COUNT)
    assert size_of_log(tmp_path) < 2 * MIB
