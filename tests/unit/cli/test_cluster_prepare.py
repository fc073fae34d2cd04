"""`cluster prepare`: three private files, which it never overwrites."""

import pytest

from pyconsul_agent.cli.main import main
from pyconsul_agent.wire.join_token import parse_join_token


def read_files(folder):
    return {path.name: path.read_text() for path in folder.iterdir()}


def test_prepare_writes_private_files_and_rerun_recreates_only_missing_ones(tmp_path, capsys):
    folder = tmp_path / "new"
    assert main(["cluster", "prepare", "-out", str(folder)]) == 0
    first = read_files(folder)
    assert sorted(first) == ["client.token", "init.secret", "server.token"]
    assert {path.stat().st_mode & 0o777 for path in folder.iterdir()} == {0o600}
    assert [parse_join_token(first[f"{role}.token"]).role for role in ("server", "client")] == ["server", "client"]
    (folder / "client.token").unlink()
    assert main(["cluster", "prepare", "-out", str(folder)]) == 0
    assert read_files(folder) == first
    stdout = capsys.readouterr().out
    assert "is already prepared" in stdout
    assert "PYC1-" not in stdout


@pytest.mark.parametrize(
    ("name", "flags", "cause"),
    [
        ("init.secret", [], "is damaged"),
        ("server.token", [], "does not belong to init.secret"),
        ("other", ["-datacenter=dc2"], "was prepared for -datacenter dc1"),
        ("other", ["-datacenter=a b"], "-datacenter may contain only"),
        ("other", ["-ttl=0s"], "-ttl must be"),
        ("other", ["-out="], "-out is missing"),
    ],
)
def test_mismatched_files_are_rejected_and_untouched(tmp_path, capsys, name, flags, cause):
    assert main(["cluster", "prepare", "-out", str(tmp_path)]) == 0
    (tmp_path / name).write_text("something else")
    before = read_files(tmp_path)
    assert main(["cluster", "prepare", "-out", str(tmp_path), *flags]) == 1
    assert cause in capsys.readouterr().err
    assert read_files(tmp_path) == before


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_windows_encoded_files_are_accepted(tmp_path, encoding):
    assert main(["cluster", "prepare", "-out", str(tmp_path)]) == 0
    for name, text in read_files(tmp_path).items():
        (tmp_path / name).write_text(text, encoding, newline="\r\n")
    assert main(["cluster", "prepare", "-out", str(tmp_path)]) == 0
