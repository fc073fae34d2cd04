"""A failed download is told from a fault, and repeated."""

import pytest

from scripts.lib.host import downloads
from scripts.lib.host.environments import environment
from tests.support.processes import ROOT


@pytest.mark.parametrize(
    "line",
    [
        "ERROR: Could not find a version that satisfies the requirement h2 (from versions: none)",
        "E: Failed to fetch http://deb.debian.org/debian/pool/main/s/serf/serf.deb  Connection timed out",
        "E: Unable to fetch some archives, maybe run apt-get update?",
        "W: Failure: Temporary failure resolving 'deb.debian.org'",
        "npm ERR! network request to https://registry.npmjs.org/consul failed, reason: socket hang up",
        "npm error code ETIMEDOUT",
        "npm ERR! code E503",
        "E: Couldn't download packages: adduser",
    ],
)
def test_download_failure_is_recognized(line):
    assert downloads.NO_DOWNLOAD.search(line)


@pytest.mark.parametrize(
    ("said", "failures", "attempts", "code"),
    [("Read timed out", 0, 1, 0), ("Read timed out", 2, 3, 0), ("Read timed out", 9, 3, 1), ("syntax error", 1, 1, 1)],
)
def test_only_download_failures_are_retried(said, failures, attempts, code, tmp_path, monkeypatch):
    monkeypatch.setattr(downloads, "PAUSES_S", (0, 0))
    script = f"echo {said} | tee -a attempts; test $(wc -l < attempts) -gt {failures}"
    assert downloads.run_download(["sh", "-c", script], cwd=tmp_path).returncode == code
    assert (tmp_path / "attempts").read_text().count(said) == attempts


def test_linked_environment_is_never_rebuilt(tmp_path):
    other = tmp_path / "other"
    (other / "bin").mkdir(parents=True)
    (other / "bin" / "python").touch()
    (tmp_path / ".venv").symlink_to(other)
    assert environment(tmp_path / ".venv", ROOT / "requirements/runtime.txt") == str(
        tmp_path / ".venv" / "bin" / "python"
    )
    assert [path.name for path in other.iterdir()] == ["bin"]
