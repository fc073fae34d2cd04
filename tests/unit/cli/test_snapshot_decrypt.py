"""The `snapshot` commands on the backups of enrolled servers."""

import json
import os

import msgpack
import pytest

from pyconsul_agent.cli.main import main
from pyconsul_agent.structs.raft import SnapshotMeta
from pyconsul_agent.wire.backup import encode_keys, encrypt_archive, public_key_of
from pyconsul_agent.wire.snapshot import write_archive

KEYS = {"web/b": b"\xff", "other": b"x", "web/a": None}
STATE = b"\x81\xa9LastIndex\x07" + b"".join(
    b"\x02" + msgpack.packb({"Key": key, "Flags": 3, "Value": value}, use_bin_type=False) for key, value in KEYS.items()
)
ARCHIVE = b"".join(write_archive(SnapshotMeta(id="1-7-1", index=7, term=1, size=len(STATE)), [STATE], 0))


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    backup = b"".join(encrypt_archive([ARCHIVE], [public_key_of(bytes(32))], os.urandom(32), os.urandom))
    keys = {"key": encode_keys([bytes(32)]), "other": encode_keys([bytes(range(32))])}
    for name, data in {"backup": backup, "cut": backup[:-1], **keys}.items():
        (tmp_path / name).write_bytes(data)


def test_backup_is_inspected_and_decrypted_to_private_archive(tmp_path, capsys):
    assert main(["snapshot", "inspect", "-backup-key-file=key", "backup"]) == 0
    assert "1-7-1" in capsys.readouterr().out
    assert main(["snapshot", "decrypt", "-backup-key-file=key", "backup", "out"]) == 0
    assert ((tmp_path / "out").read_bytes(), (tmp_path / "out").stat().st_mode & 0o777) == (ARCHIVE, 0o600)


def test_keys_are_exported_from_a_backup_without_an_agent(capsys):
    assert main(["kv", "export", "-backup=backup", "-backup-key-file=key", "web/"]) == 0
    assert json.loads(capsys.readouterr().out) == [
        {"key": "web/a", "flags": 3, "value": ""},
        {"key": "web/b", "flags": 3, "value": "/w=="},
    ]


@pytest.mark.parametrize(
    ("flags", "cause"),
    [
        ("-backup=backup", "with -backup-key-file"),
        ("-backup=backup -backup-key-file=other", "saved with another key"),
        ("-backup=cut -backup-key-file=key", "truncated or damaged"),
        ("-backup=none", "no such file"),
        ("-backup-key-file=key", "needs -backup"),
    ],
)
def test_export_of_invalid_input_prints_one_error_and_no_keys(capsys, flags, cause):
    assert main(["kv", "export", *flags.split()]) == 1
    out, err = capsys.readouterr()
    assert (out, err.count("\n"), cause in err) == ("", 1, True)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("inspect backup", "pass its server's backup.key with -backup-key-file"),
        ("restore -backup-key-file=other backup", "saved with another key"),
        ("decode -backup-key-file=none backup", "open none: no such file"),
        ("decrypt -backup-key-file=key cut out", "truncated or damaged"),
        ("decrypt -backup-key-file=key other out", "invalid header"),
        ("decrypt -backup-key-file=key backup key", "already exists"),
    ],
)
def test_invalid_input_is_reported_and_leaves_no_file(tmp_path, capsys, line, cause):
    assert main(["snapshot", *line.split()]) == 1
    assert cause in capsys.readouterr().err
    assert sorted(os.listdir(tmp_path)) == ["backup", "cut", "key", "other"]
