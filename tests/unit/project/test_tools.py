"""Format, lint and types; the site; and what stands on Python's own library, on the newest Python of the machine."""

import subprocess
import sys

import pytest

from scripts.lib.host.environments import environment, newest
from scripts.lib.host.network import online
from tests.support.processes import ROOT

NEXT_TO_ASYNCIO = (
    "env/test_*.py", "runtime/test_*.py", "http/test_tls.py", "http/test_transport.py", "http/test_streaming.py",
    "wire/test_msgpack.py", "sim/test_process.py", "server/test_snapshot_rpc.py", "api/test_tls.py",
    "api/test_relay.py",
)  # fmt: skip


def assert_succeeds(*words):
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    assert done.returncode == 0, (done.stdout + done.stderr)[-8000:]


@pytest.mark.lint
def test_ruff_format_check_passes():
    assert_succeeds(sys.executable, "-m", "ruff", "format", "--check", "--no-cache")


@pytest.mark.lint
def test_ruff_lint_passes():
    assert_succeeds(sys.executable, "-m", "ruff", "check", "--no-cache", "--output-format=concise")


def test_types_pass_mypy():
    assert_succeeds(sys.executable, "-m", "mypy")


@pytest.mark.gate
@pytest.mark.heavy
def test_site_builds_without_dead_links():
    with online():
        assert_succeeds(sys.executable, "scripts/site")


@pytest.mark.long
def test_asyncio_tests_pass_on_newer_python():
    if not (interpreter := newest()):
        pytest.skip("this machine has no newer Python")
    venv = ROOT / f".venv-{interpreter.rpartition('python')[2]}"
    python = environment(venv, ROOT / "requirements/test.txt", python=interpreter)
    files = sorted(path for pattern in NEXT_TO_ASYNCIO for path in (ROOT / "tests" / "unit").glob(pattern))
    assert_succeeds(python, "-m", "pytest", "-m", "not (process or long)", *files)
    assert_succeeds(python, "-m", "pyconsul_agent.sim", "--seeds", "2", "-q")
