"""Format, lint, types and the site."""

import subprocess
import sys

import pytest

from scripts.lib.host.network import online
from tests.support.processes import ROOT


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
