"""Other interpreters of this machine that can use our packages: the same seed gives the same digest on each.

The image runs on Debian's Python, whose asyncio is older than most; what differs between versions must not reach us.
"""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
SEED = 9004
"""Of a server that loses its connections and comes back: with 3.11.2 nobody sent it entries any more."""
CANDIDATES = ("/usr/bin/python3", "/usr/bin/python3.11", "/usr/bin/python3.12", "/usr/bin/python3.13")
VERSION_SCRIPT = "import sys; print(sys.implementation.cache_tag, sys.version_info[:3], sys.abiflags)"


def describe_interpreter(python):
    """Byte code tag and version, "" for what does not run."""
    if shutil.which(python) is None:
        return ""
    done = subprocess.run([python, "-c", VERSION_SCRIPT], capture_output=True, text=True, timeout=30)
    return done.stdout.strip() if done.returncode == 0 else ""


def find_other_interpreters():
    """Interpreters of another version with the binary interface of ours."""
    our_description = describe_interpreter(sys.executable)
    by_description = {describe_interpreter(python): python for python in CANDIDATES}
    return [
        by_description[text]
        for text in by_description
        if text and text != our_description and text.split()[0] == our_description.split()[0]
    ]


def run_python(python, *arguments):
    """What it prints with our packages; fails the test when it fails."""
    done = subprocess.run(
        [python, *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": sysconfig.get_path("purelib")},
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def simulation_digest(python):
    """Of a whole cluster's run."""
    text = run_python(python, "-m", "pyconsul_agent.sim", "--seed", str(SEED), "--profile", "default")
    return re.search(r"ok digest=(\w+)", text)[1]


def require_interpreters():
    """The others; skips the test without any."""
    pythons = find_other_interpreters()
    if not pythons:
        pytest.skip("no second interpreter here that could load our packages")
    return pythons


@pytest.mark.process
def test_seed_digest_is_equal_on_all_interpreters():
    assert {simulation_digest(python) for python in require_interpreters()} == {simulation_digest(sys.executable)}


@pytest.mark.process
def test_asyncio_dependent_code_works_on_all_interpreters():
    files = sorted(str(path) for part in ("env", "runtime") for path in (ROOT / "tests/unit" / part).glob("test_*.py"))
    for python in require_interpreters():
        run_python(python, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", *files)
