"""Commands with real standard streams: closed ones, and a pipe for a snapshot."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.cli.snapshot_support import SNAP_B, server

pytestmark = pytest.mark.gate

PROGRAM = [sys.executable, "-m", "pyconsul_agent"]
ROOT = Path(__file__).resolve().parents[3]


def run(words, directory, address, data=b""):
    environ = {**os.environ, "PYTHONPATH": str(ROOT), "CONSUL_HTTP_ADDR": address}
    return subprocess.run(words, cwd=directory, env=environ, input=data, capture_output=True, timeout=60)


def test_closed_streams_are_like_dev_null_also_for_a_child(consul, tmp_path):
    closed = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "-"]
    done = run([*closed, *PROGRAM, "lock", "job", "cat && echo out && echo err >&2 && touch ran"], tmp_path, consul.url)
    assert done.returncode == 0 and os.listdir(tmp_path) == ["ran"]


@pytest.mark.parametrize("is_intact", [True, False])
def test_snapshot_goes_to_standard_output_only_if_it_is_intact(tmp_path, is_intact):
    data = SNAP_B.read_bytes()[: None if is_intact else 1000]
    with server(lambda *_: (200, {"X-Consul-Index": "5"}, data, False)) as address:
        done = run([*PROGRAM, "snapshot", "save", "-"], tmp_path, address)
    assert (done.returncode, done.stdout) == ((0, data) if is_intact else (1, b""))
    assert (b"Saved and verified" in done.stderr) == is_intact and os.listdir(tmp_path) == []


def test_snapshot_is_restored_from_standard_input(tmp_path):
    def answer(*request):
        bodies.append(request[2])
        return 200, {}, b"", False

    bodies = []
    with server(answer) as address:
        done = run([*PROGRAM, "snapshot", "restore", "-"], tmp_path, address, SNAP_B.read_bytes())
    assert (done.returncode, bodies) == (0, [SNAP_B.read_bytes()])
