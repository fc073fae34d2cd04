"""Format, lint and types; the site; and what stands on Python's own library, on the newest Python of the machine."""

import subprocess
import sys

import pytest

from tests.support.environments import environment, newest
from tests.support.network import online
from tests.support.processes import ROOT

NEXT_TO_ASYNCIO = (
    "env/test_*.py", "runtime/test_*.py", "http/test_tls.py", "http/test_transport.py", "http/test_streaming.py",
    "wire/test_msgpack.py", "sim/test_process.py", "server/test_snapshot_rpc.py", "api/test_tls.py",
    "api/test_relay.py",
)  # fmt: skip


def succeeds(*words):
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    assert done.returncode == 0, (done.stdout + done.stderr)[-8000:]


def test_ruff_format_check_passes():
    succeeds(sys.executable, "-m", "ruff", "format", "--check", "--no-cache")


def test_ruff_lint_passes():
    succeeds(sys.executable, "-m", "ruff", "check", "--no-cache", "--output-format=concise")


def test_types_pass_mypy():
    succeeds(sys.executable, "-m", "mypy")


@pytest.mark.heavy
def test_site_builds_without_dead_links():
    with online():
        succeeds(sys.executable, "scripts/site")


@pytest.mark.long
def test_asyncio_tests_pass_on_newer_python():
    if not (found := newest()):
        pytest.skip("this machine has no newer Python")
    venv = ROOT / f".venv-{found.rpartition('python')[2]}"
    python = environment(venv, ROOT / "requirements/test.txt", python=found)
    files = sorted(path for pattern in NEXT_TO_ASYNCIO for path in (ROOT / "tests" / "unit").glob(pattern))
    succeeds(python, "-m", "pytest", "-m", "not (process or long)", *files)
    succeeds(python, "-m", "pyconsul_agent.simulate", "--seeds", "2", "-q")
