"""The `snapshot` commands on the backups of enrolled servers."""

import os

import pytest

from pyconsul_agent.cli.main import main
from pyconsul_agent.structs.raft import SnapshotMeta
from pyconsul_agent.wire.backup import encode_keys, encrypted, public_key_of
from pyconsul_agent.wire.snapshot import write_archive

STATE = b"\x81\xa9LastIndex\x07"
ARCHIVE = b"".join(write_archive(SnapshotMeta(id="1-7-1", index=7, term=1, size=len(STATE)), [STATE], 0))


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    backup = b"".join(encrypted([ARCHIVE], public_key_of(bytes(32)), os.urandom(32), os.urandom))
    keys = {"key": encode_keys([bytes(32)]), "other": encode_keys([bytes(range(32))])}
    for name, data in {"backup": backup, "cut": backup[:-1], **keys}.items():
        (tmp_path / name).write_bytes(data)


def test_a_backup_is_inspected_and_becomes_a_private_ordinary_archive(tmp_path, capsys):
    assert main(["snapshot", "inspect", "-backup-key-file=key", "backup"]) == 0
    assert "1-7-1" in capsys.readouterr().out
    assert main(["snapshot", "decrypt", "-backup-key-file=key", "backup", "out"]) == 0
    assert ((tmp_path / "out").read_bytes(), (tmp_path / "out").stat().st_mode & 0o777) == (ARCHIVE, 0o600)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("inspect backup", "give its cluster's backup.key with -backup-key-file"),
        ("restore -backup-key-file=other backup", "saved with another key"),
        ("decode -backup-key-file=none backup", "open none: no such file"),
        ("decrypt -backup-key-file=key cut out", "cut short or damaged"),
        ("decrypt -backup-key-file=key other out", "invalid header"),
        ("decrypt -backup-key-file=key backup key", "exists already"),
    ],
)
def test_bad_input_is_named_and_leaves_no_file(tmp_path, capsys, line, cause):
    assert main(["snapshot", *line.split()]) == 1
    assert cause in capsys.readouterr().err
    assert sorted(os.listdir(tmp_path)) == ["backup", "cut", "key", "other"]
