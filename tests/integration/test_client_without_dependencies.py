"""The package as `pip install --no-deps` leaves it: Python's option -S hides every other package."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from pyconsul_agent.api.extras import DEPENDENCIES

ROOT = Path(__file__).resolve().parents[2]


def run_isolated(*arguments):
    command = [sys.executable, "-S", "-P", *arguments]
    return subprocess.run(command, env={"PYTHONPATH": str(ROOT)}, capture_output=True, text=True, timeout=120)


@pytest.mark.process
def test_sync_client_works_and_other_apis_name_missing_dependencies(consul):
    done = run_isolated(ROOT / "tests" / "support" / "client_alone.py", consul.url)
    assert (done.stdout, done.stderr) == ("the blocking client works alone\n", "")


@pytest.mark.process
def test_agent_command_names_missing_dependencies():
    done = run_isolated("-m", "pyconsul_agent", "agent", "-dev")
    assert done.returncode == 1 and done.stderr.startswith("Error: this command needs ")


@pytest.mark.process
@pytest.mark.parametrize("module", DEPENDENCIES)
def test_embedded_agent_names_the_one_missing_dependency_if_it_loads_it(module):
    program = f"import sys; sys.modules[{module!r}] = None; from pyconsul_agent.sync import Agent"
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0 or f"needs {module}, which is not installed" in done.stderr, done.stderr


def test_dependency_list_matches_project():
    lines = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    names = {line.partition(">=")[0].removeprefix("google-") for line in lines} - {"uvloop"}  # Linux only
    assert {"jwt" if name == "pyjwt" else name for name in names} == set(DEPENDENCIES)
