"""Runs pytest with the package's plugin in a process of its own."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PLUGIN = ("-p", "pyconsul_agent.pytest_plugin")


@pytest.fixture
def tests(tmp_path):
    """Run these lines as a test file; the outcome counts, and what was printed."""

    def run(code, *options, plugins=("-p", "pytest_asyncio.plugin")):
        (tmp_path / "test_it.py").write_text(code)
        done = subprocess.run(
            [sys.executable, "-m", "pytest", *PLUGIN, *plugins, "-p", "no:cacheprovider", "-rs", *options],
            cwd=tmp_path, capture_output=True, text=True, timeout=120,
            env={**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        )  # fmt: skip
        last = done.stdout.strip().splitlines()[-1]
        return {word.rstrip("s"): int(n) for n, word in re.findall(r"(\d+) (\w+)", last.split(" in ")[0])}, done.stdout

    return run
