"""A log that lost what was durable is refused; every cut on purpose is not taken for a loss."""

import asyncio
import os
import shutil
import sqlite3

import pytest

from pyconsul_agent.errors import StorageError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft.types import HardState
from pyconsul_agent.runtime.raft.log_mark import SIZE, HighWater, HighWaterFile
from pyconsul_agent.runtime.raft.storage import HIGH_WATER_FILE, SqliteRaftStorage
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.raft import Configuration, LogEntry, Server, SnapshotMeta
from tests.support.raft_cluster import Recorder

CONFIGURATION = Configuration(servers=(Server(id="a", address="10.0.0.1:8300"),))
META = SnapshotMeta(index=5, term=2, configuration=CONFIGURATION, configuration_index=1)


async def on_this_thread(work):
    return work()


def make_entries(low, high, term=1):
    return [
        LogEntry(index=index, term=term, data=b"x" * 500, appended_at=GoTime(5, 6, 0)) for index in range(low, high + 1)
    ]


def make_storage(folder, log=None):
    return SqliteRaftStorage(str(folder), blocking=on_this_thread, wall_ns=lambda: 1, log=log or Recorder())


def make_crashed_dir(tmp_path, *commits):
    """What is on disk when a server is killed after these transactions: the write-ahead log is not folded in."""

    async def work():
        storage = make_storage(tmp_path / "raft")
        await storage.load()
        for transaction in commits:
            await storage.commit(**transaction)
        shutil.copytree(tmp_path / "raft", tmp_path / "killed")
        await storage.close()

    asyncio.run(work())
    return tmp_path / "killed"


def load_storage(folder, log=None):
    async def work():
        storage = make_storage(folder, log)
        try:
            return await storage.load()
        finally:
            await storage.close()

    return asyncio.run(work())


def truncated(wal):
    os.truncate(wal, wal.stat().st_size - 600)


def flip_wal_bit(wal):
    data = bytearray(wal.read_bytes())
    data[-600] ^= 4
    wal.write_bytes(data)


@pytest.mark.parametrize("damage", [truncated, flip_wal_bit, os.unlink])
def test_damaged_wal_tail_gives_one_line_error(tmp_path, damage):
    folder = make_crashed_dir(
        tmp_path, {"entries": make_entries(1, 5)}, {"entries": make_entries(6, 6)}, {"entries": make_entries(7, 7)}
    )
    damage(folder / "log.sqlite-wal")
    with pytest.raises(
        StorageError, match=r"had already reached index 7, term 0, .*: this server has lost .* remove reached "
    ) as exc_info:
        load_storage(folder)
    assert "\n" not in str(exc_info.value)


def test_lost_vote_is_detected(tmp_path):
    folder = make_crashed_dir(
        tmp_path, {"entries": make_entries(1, 2)}, {"hard_state": HardState(3, 3, b"10.0.0.1:8300")}
    )
    truncated(folder / "log.sqlite-wal")
    with pytest.raises(StorageError, match="had already reached index 2, term 3, vote in term 3"):
        load_storage(folder)


def execute_sql(folder, statement, *values):
    connection = sqlite3.connect(folder / "log.sqlite")
    connection.execute(statement, values)
    connection.commit()
    connection.close()


def test_changed_vote_in_same_term_is_detected(tmp_path):
    folder = make_crashed_dir(tmp_path, {"hard_state": HardState(3, 3, b"10.0.0.1:8300")})
    execute_sql(folder, "UPDATE hard_state SET voted_for = ?", b"10.0.0.3:8300")
    with pytest.raises(StorageError, match="this server has lost"):
        load_storage(folder)


def test_vote_of_an_empty_server_in_term_zero_is_no_damage(tmp_path):
    hard_state = HardState(0, 0, b"10.0.0.1:8300")
    assert load_storage(make_crashed_dir(tmp_path, {"hard_state": hard_state})).hard_state == hard_state


def test_changed_last_entry_term_is_detected(tmp_path):
    folder = make_crashed_dir(tmp_path, {"entries": make_entries(1, 5)})
    execute_sql(folder, "UPDATE log SET term = 4 WHERE idx = 5")
    with pytest.raises(StorageError, match="log entry 5 is damaged"):
        load_storage(folder)


def test_truncated_log_is_accepted_if_high_water_mark_is_missing(tmp_path):
    folder = make_crashed_dir(tmp_path, {"entries": make_entries(1, 5)}, {"entries": make_entries(6, 7)})
    truncated(folder / "log.sqlite-wal")
    (folder / HIGH_WATER_FILE).unlink()
    assert load_storage(folder).last_index == 5
    assert load_storage(folder).last_index == 5


def test_unreadable_mark_is_logged_and_recreated(tmp_path):
    folder = make_crashed_dir(tmp_path, {"entries": make_entries(1, 5)})
    (folder / HIGH_WATER_FILE).write_bytes(b"x" * SIZE)
    log = Recorder()
    assert load_storage(folder, log).last_index == 5
    assert "cannot read the raft mark" in str(log.lines)
    log = Recorder()
    load_storage(folder, log)
    assert "cannot read the raft mark" not in str(log.lines)


def test_conflict_truncation_is_not_data_loss(tmp_path):
    folder = make_crashed_dir(
        tmp_path, {"entries": make_entries(1, 9)}, {"truncate_from": 4, "entries": make_entries(4, 5, term=2)}
    )
    assert load_storage(folder).last_index == 5


def test_mark_is_lowered_before_truncation(tmp_path):
    folder = make_crashed_dir(tmp_path, {"entries": make_entries(1, 9)})
    mark = HighWaterFile(str(folder / HIGH_WATER_FILE))
    mark.lower_to(3)  # and then the machine died before the transaction
    mark.close()
    assert load_storage(folder).last_index == 9


def test_installed_snapshot_satisfies_mark(tmp_path):
    async def work():
        storage = make_storage(tmp_path / "raft")
        await storage.load()
        await storage.commit(entries=make_entries(1, 9))
        await storage.create_snapshot(META, lambda: [b"state"])
        await storage.commit(clear_log=True, hard_state=HardState(2))
        shutil.copytree(tmp_path / "raft", tmp_path / "killed")
        await storage.close()

    asyncio.run(work())
    state = load_storage(tmp_path / "killed")
    assert (state.last_index, state.snapshot.index) == (0, 5)


def test_log_superseded_by_snapshot_may_be_dropped(tmp_path):
    async def work():
        storage = make_storage(tmp_path / "raft")
        await storage.load()
        await storage.commit(entries=make_entries(1, 9))
        # A leader's snapshot whose term differs, published, and then the machine died before the log was emptied.
        await storage.create_snapshot(replace(META, term=7), lambda: [b"state"])
        await storage.close()

    asyncio.run(work())
    assert load_storage(tmp_path / "raft").last_index == 0


def test_lost_tail_after_snapshot_is_detected(tmp_path):
    async def work():
        storage = make_storage(tmp_path / "raft")
        await storage.load()
        await storage.commit(entries=make_entries(1, 2))
        await storage.close()  # folds the write-ahead log in
        storage = make_storage(tmp_path / "raft")
        await storage.load()
        await storage.commit(entries=make_entries(3, 7, term=2))
        await storage.create_snapshot(META, lambda: [b"state"])
        await storage.commit(entries=make_entries(8, 8, term=2), compact_to=4)
        shutil.copytree(tmp_path / "raft", tmp_path / "killed")
        await storage.close()

    asyncio.run(work())
    (tmp_path / "killed" / "log.sqlite-wal").unlink()
    for _ in range(2):
        with pytest.raises(StorageError, match=r"is at index 5, .* had already reached index 8"):
            load_storage(tmp_path / "killed")


def test_reverted_restore_is_not_data_loss(tmp_path):
    async def work():
        storage = make_storage(tmp_path / "raft")
        await storage.load()
        await storage.commit(entries=make_entries(1, 9))
        sink = storage.receive_snapshot(replace(META, index=12, term=1))
        await sink.write(b"state")
        await sink.finish()
        await storage.commit(restored=sink.meta)
        await sink.publish()
        await storage.commit(entries=make_entries(13, 14))
        await storage.revert()
        await storage.close()

    asyncio.run(work())
    assert load_storage(tmp_path / "raft").last_index == 9


def test_mark_is_lowered_only_explicitly(tmp_path):
    path = str(tmp_path / "mark")
    mark = HighWaterFile(path)
    mark.raise_to(HighWater(7, 3))
    mark.raise_to(HighWater(5, 0, 2, 99))
    mark.raise_to(HighWater(1, 1, 1, 98))
    mark.close()
    mark.close()
    mark = HighWaterFile(path)
    assert mark.reached == HighWater(7, 3, 2, 99)
    mark.lower_to(9)
    assert mark.reached == HighWater(7, 3, 2, 99)
    mark.lower_to(4)
    assert mark.reached == HighWater(4, 3, 2, 99)
    mark.close()
    mark = HighWaterFile(path)
    assert mark.reached == HighWater(4, 3, 2, 99)
    mark.close()
