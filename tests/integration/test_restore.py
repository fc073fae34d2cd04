"""`agent -init -restore` with real processes and raft's real files."""

import shutil

import pytest

from pyconsul_agent.cli.main import main
from tests.support.processes import OURS
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.process, pytest.mark.long]


def test_surviving_server_joins_restored_one_without_restart(start, net, tmp_path):
    assert main(["cluster", "prepare", "-out", str(tmp_path)]) == 0
    often = '-hcl=backup { interval = "10s" }'
    first = start(OURS, "n1", f"{net}.1", "-init", f"-init-file={tmp_path}/init.secret", often)
    survivor = start(OURS, "n2", f"{net}.2", f"-join-token-file={tmp_path}/server.token", f"-retry-join={first.ip}")
    token = f"-token-file={survivor.data_dir}/admin.token"

    def said(agent, *words):
        code, text = agent.command(OURS, *words[:2], token, *words[2:])
        return "" if code else text

    def backups():
        return sorted((first.data_dir / "backups").glob("*.backup"))

    wait_for(lambda: said(survivor, "kv", "put", "saved", "1"), "a write")
    count = len(backups())
    wait_for(lambda: len(backups()) > count + 1, "a backup with it", timeout_s=60)
    archive, key = shutil.copy(backups()[-1], tmp_path), shutil.copy(first.data_dir / "backup.key", tmp_path)
    assert said(survivor, "kv", "put", "later", "1")
    first.kill()
    wait_for(lambda: not said(survivor, "kv", "get", "saved"), "the loss of the quorum")

    start(OURS, "n3", f"{net}.3", "-init", f"-restore={archive}", f"-backup-key-file={key}")
    wait_for(lambda: said(survivor, "kv", "get", "-recurse") == "saved:1\n", "the restored state", timeout_s=60)
    assert len(list(survivor.data_dir.glob("before-restore-*/raft/log.sqlite"))) == 1
