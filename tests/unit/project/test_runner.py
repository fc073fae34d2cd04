"""scripts/test calls no run a success that did not finish, and notices a damaged environment."""

import os
import runpy
import sys
from collections import Counter
from unittest.mock import Mock

import pytest

from tests.support import environments
from tests.support.plugin import Scheduling
from tests.support.processes import ROOT

PASSED_CASE = '<testcase name="a"/>'


@pytest.fixture
def runner(tmp_path, monkeypatch):
    """The names of scripts/test."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    names = runpy.run_path(str(ROOT / "scripts" / "test"))
    monkeypatch.setenv(names["RUN_MARK"], str(tmp_path))
    return names


def fake_pytest(cases, final_command):
    """A command in place of pytest. It reports `cases`, unless they are None, and then runs `final_command`."""
    reporting = "" if cases is None else f"echo '<testsuite>{cases}</testsuite>' > \"${{1#*=}}\""
    return ["sh", "-c", f"{reporting}\n{final_command}", "pytest"]


@pytest.mark.parametrize(
    ("cases", "ending", "passed", "failed"),
    [
        (PASSED_CASE, "exit 0", 1, 0),
        (PASSED_CASE + '<testcase name="b"><failure/></testcase>', "exit 1", 1, 1),
        (PASSED_CASE + '<testcase time="0.1"/>', "exit 2", 1, 1),
        (PASSED_CASE, "exit 1", 1, 1),
        ("", "exit 5", 0, 1),
        (None, "exit 0", 0, 1),
        (None, "kill -9 $$", 0, 1),
    ],
)
def test_counts_are_correct_for_any_pytest_exit(cases, ending, passed, failed, runner):
    counts = Counter()
    runner["run"]([fake_pytest(cases, ending)], counts)
    assert counts == Counter(passed=passed, failed=failed)


@pytest.mark.parametrize("order", [list, reversed])
def test_parallel_runs_report_all_failures(order, runner, tmp_path):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    passing = fake_pytest(PASSED_CASE, f"timeout 60 tee {pipe} </dev/null || exit 2")
    breaking = fake_pytest(PASSED_CASE, f"timeout 60 cat {pipe} && touch {tmp_path}/met; exit 2")
    counts = Counter()
    runner["run"](list(order([passing, breaking])), counts)
    assert (tmp_path / "met").exists()
    assert counts == Counter(passed=2, failed=1)


@pytest.mark.parametrize("lost", ["lib/pytest.py", "pyvenv.cfg", "bin/python"])
def test_damaged_environment_is_rebuilt(lost, tmp_path, monkeypatch):
    venv, builds = tmp_path / ".venv", []

    def make(python, folder):
        builds.append(folder)
        for name in ("lib/pytest.py", "pyvenv.cfg", "bin/python"):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).touch()

    monkeypatch.setattr(environments, "_make", make)
    monkeypatch.setattr(environments, "_run", lambda command: None)
    for _ in range(2):
        environments.environment(venv, ROOT / "requirements/runtime.txt")
    assert len(builds) == 1
    (venv / lost).unlink()
    environments.environment(venv, ROOT / "requirements/runtime.txt")
    assert len(builds) == 2


def test_replacement_worker_gets_unstarted_tests():
    scheduling = Scheduling(Mock(getvalue=lambda name: ["popen"]), Mock())
    dead, second = Mock(shutting_down=False), Mock(shutting_down=False)
    tests = ["passes", "kills", "third", "fourth"]
    scheduling.add_node(dead)
    scheduling.add_node_collection(dead, tests)
    scheduling.schedule()
    scheduling.mark_test_complete(dead, 0)
    assert scheduling.remove_node(dead) == "kills"
    scheduling.add_node(second)
    scheduling.add_node_collection(second, tests)
    scheduling.schedule()
    assert sorted(index for call in second.send_runtest_some.call_args_list for index in call.args[0]) == [2, 3]
