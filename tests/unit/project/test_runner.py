"""scripts/test calls no run a success that did not finish, and notices a damaged environment."""

import runpy
import sys
from collections import Counter
from unittest.mock import Mock

import pytest

from tests.support import environments
from tests.support.plugin import Scheduling
from tests.support.processes import ROOT

PASSED = '<testcase name="a"/>'


@pytest.mark.parametrize(
    ("cases", "ending", "passed", "failed"),
    [
        (PASSED, "exit 0", 1, 0),
        (PASSED + '<testcase name="b"><failure/></testcase>', "exit 1", 1, 1),
        (PASSED + '<testcase time="0.1"/>', "exit 2", 1, 1),
        (PASSED, "exit 1", 1, 1),
        ("", "exit 5", 0, 1),
        (None, "exit 0", 0, 1),
        (None, "kill -9 $$", 0, 1),
    ],
)
def test_the_counts_are_true_however_pytest_ends(cases, ending, passed, failed, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    runner = runpy.run_path(str(ROOT / "scripts" / "test"))
    monkeypatch.setenv(runner["RUN_MARK"], str(tmp_path))
    reporting = "" if cases is None else f"echo '<testsuite>{cases}</testsuite>' > \"${{3#*=}}\""
    python = tmp_path / "python"
    python.write_text(f"#!/bin/sh\n{reporting}\n{ending}\n")
    python.chmod(0o755)
    counts = Counter()
    runner["run"](python, [], counts)
    assert counts == Counter(passed=passed, failed=failed)


@pytest.mark.parametrize("lost", ["lib/pytest.py", "pyvenv.cfg", "bin/python"])
def test_an_environment_that_lost_a_file_is_made_again(lost, tmp_path, monkeypatch):
    venv, made = tmp_path / ".venv", []

    def make(python, folder):
        made.append(folder)
        for name in ("lib/pytest.py", "pyvenv.cfg", "bin/python"):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).touch()

    monkeypatch.setattr(environments, "_make", make)
    monkeypatch.setattr(environments, "_run", lambda command: None)
    for _ in range(2):
        environments.environment(venv, ROOT / "requirements.lock")
    assert len(made) == 1
    (venv / lost).unlink()
    environments.environment(venv, ROOT / "requirements.lock")
    assert len(made) == 2


def test_the_worker_after_a_dead_one_gets_the_tests_that_have_not_begun():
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
