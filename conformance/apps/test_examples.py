"""The recipes against real PostgreSQL, Redis and gRPC servers, and the types of all examples.

Makes .venv-recipes from requirements/recipes.txt, which is `uv pip compile pyproject.toml examples/*/requirements.txt
conformance/apps/requirements.txt --universal --python-version 3.15 --generate-hashes --no-header --no-annotate`.
"""

from __future__ import annotations

import os
import re
import subprocess

import pytest

from conformance.apps.bad_days import recipes_python
from tests.support.processes import ROOT
from tests.support.programs import program

pytestmark = pytest.mark.long


def run_python(*arguments, cwd=ROOT):
    environ = {**os.environ, "PYTHONPATH": str(ROOT), "PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}  # no update check
    command = [recipes_python(), *arguments]
    done = subprocess.run(command, cwd=cwd, env=environ, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_recipes_survive_failover():
    program("redis-server")
    plugins = ("-p", "pyconsul_agent.pytest_plugin", "-p", "no:cacheprovider")
    assert re.search(r"\b4 passed", run_python("-m", "pytest", *plugins, cwd=ROOT / "examples" / "recipes"))


def test_examples_pass_pyright():
    assert "0 errors, 0 warnings" in run_python("-m", "pyright", "--pythonpath", recipes_python(), "examples")
