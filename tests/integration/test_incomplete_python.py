"""Commands name the module that their Python was built without, if the agent needs it."""

import json
import subprocess
import sys

import pytest

from tests.support.processes import ROOT

pytestmark = pytest.mark.heavy

MAIN = "import sys; sys.modules[sys.argv.pop(1)] = None; from pyconsul_agent.__main__ import main; sys.exit(main())"


def run_without(module, command, folder, *, is_server):
    path = folder / "agent.json"
    path.write_text(json.dumps({"server": is_server, "data_dir": str(folder / "data"), "bind_addr": "127.0.0.1"}))
    words = [sys.executable, "-c", MAIN, module, *command, path]
    return subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize("command", [["validate"], ["agent", "-config-file"]], ids=lambda words: words[0])
@pytest.mark.parametrize("module", ["_ctypes", "_sqlite3", "_ssl", "zlib"])
def test_server_is_refused_before_it_writes_anything(tmp_path, module, command):
    done = run_without(module, command, tmp_path, is_server=True)
    assert done.returncode == 1
    assert f"cannot import {module.removeprefix('_')}:" in done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("command", [["validate"], ["agent", "-config-file"]], ids=lambda words: words[0])
@pytest.mark.parametrize("module", ["cryptography", "dnslib", "h2", "httptools", "jwt", "msgspec"])
def test_missing_library_is_named_before_anything_is_written(tmp_path, module, command):
    done = run_without(module, command, tmp_path, is_server=True)
    assert done.returncode == 1
    assert done.stderr.startswith(f"Error: this command needs {module}, which is not installed")
    assert not (tmp_path / "data").exists()


def test_client_needs_no_sqlite(tmp_path):
    assert run_without("_sqlite3", ["validate"], tmp_path, is_server=False).returncode == 0
