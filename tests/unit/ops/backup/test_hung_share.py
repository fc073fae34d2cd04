"""A backup whose share hangs while its server stops."""

import asyncio
import os
import threading
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from pyconsul_agent.env import real_worker
from pyconsul_agent.env.real import RealFiles, real_env
from pyconsul_agent.ops.cluster.backup import backup_writer
from pyconsul_agent.ops.cluster.backup.backup_directory import BackupDirectory
from pyconsul_agent.ops.cluster.backup.backup_retention import Retention
from pyconsul_agent.ops.cluster.backup.backup_writer import BackupWriter
from pyconsul_agent.structs.raft import SnapshotMeta
from pyconsul_agent.wire.snapshot import ArchiveReader
from tests.support.loops import run_async
from tests.support.waiting import PATIENCE_S, eventually

STATE = b"state"


def make_writer(env, files, folder, time):
    meta = SnapshotMeta(id="1-1-1", index=1, term=1, size=len(STATE))
    source = SimpleNamespace(meta=meta, chunks=lambda: [STATE], close=AsyncMock())
    raft = SimpleNamespace(open_snapshot=AsyncMock(return_value=source))
    directory = BackupDirectory(files, str(folder), "n1-0.backup", reserve_bytes=0)
    clock = SimpleNamespace(estimate_s=lambda: time)
    return BackupWriter(Mock(env=env, raft=raft, agreed_time=clock), directory, Retention(retain=5))


@pytest.mark.parametrize("operation", ["make_dirs", "append", "read_parts", "rename"])
def test_abandoned_backup_delays_no_exit_and_damages_no_later_one(operation, tmp_path, monkeypatch):
    monkeypatch.setattr(backup_writer, "CLEANUP_S_MAX", 0.01)
    monkeypatch.setattr(real_worker, "ABANDON_AFTER_S", 0.01)
    is_hung, has_returned = threading.Event(), threading.Event()
    old_files, new_files = RealFiles(), RealFiles()

    def hang(*arguments, **options):
        is_hung.set()
        has_returned.wait(PATIENCE_S)
        return getattr(RealFiles(), operation)(*arguments, **options)

    setattr(old_files, operation, hang)

    async def scenario():
        env = real_env()
        old_writer = make_writer(env, old_files, tmp_path, 100)
        save = asyncio.create_task(old_writer.save(()))
        await eventually(is_hung.is_set, "the share hangs", every_s=0.001)
        save.cancel()
        await asyncio.wait([save])
        await env.blocking.close()
        assert old_writer.worker._thread.is_alive()
        assert not list(tmp_path.glob("*.backup"))

        def rename_after_the_old_save_has_resumed(old_path, new_path):
            has_returned.set()
            old_writer.worker._thread.join()
            os.replace(old_path, new_path)

        if operation != "make_dirs":  # a late cleanup would fail this save, which is then repeated
            new_files.rename = rename_after_the_old_save_has_resumed
        path = await make_writer(env, new_files, tmp_path, 200).save(())
        has_returned.set()
        old_writer.worker._thread.join()
        await env.blocking.close()
        return path

    path = run_async(scenario())
    assert [str(file) for file in tmp_path.iterdir()] == [path]
    chunks = []
    reader = ArchiveReader(chunks.append)
    reader.feed(RealFiles().read(path))
    reader.finish()
    assert b"".join(chunks) == STATE


def test_only_the_unverified_files_of_this_series_are_discarded(tmp_path):
    others = [".n1-0-before-restore.5.unverified", ".n1-00.5.unverified", "19700101T000005Z-n1-0.backup"]
    for name in (".n1-0.unverified", ".n1-0.5.unverified", *others):
        (tmp_path / name).touch()
    BackupDirectory(RealFiles(), str(tmp_path), "n1-0.backup").discard()
    assert sorted(os.listdir(tmp_path)) == sorted(others)
