"""scripts/test calls no run a success that did not finish, finds a Python, and notices a damaged environment."""

import ast
import os
import re
import subprocess
import sys
import tomllib
from collections import Counter
from pathlib import Path

import pytest

from scripts.lib import runner
from scripts.lib.host import environments, interpreter
from scripts.lib.stages import Command, Stage
from tests.support.processes import ROOT

PASSED_CASE = '<testcase name="a"/>'


@pytest.fixture(autouse=True)
def own_run(tmp_path, monkeypatch):
    """Keep the runner under test away from the processes and reports of the run that this test is part of."""
    monkeypatch.setenv(runner.RUN_MARK, str(tmp_path))
    monkeypatch.setattr(runner, "REPORTS", tmp_path)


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
def test_counts_are_correct_for_any_pytest_exit(cases, ending, passed, failed, tmp_path):
    counts = Counter()
    report = tmp_path / "report.xml"
    report.write_text(f"<testsuite>{PASSED_CASE * 3}</testsuite>")  # from an earlier run
    runner.run({report: fake_pytest(cases, ending)}, counts)
    assert counts == Counter(passed=passed, failed=failed)


@pytest.mark.parametrize("order", [list, reversed])
def test_parallel_runs_report_all_failures(order, tmp_path):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    passing = fake_pytest(PASSED_CASE, f"timeout 60 tee {pipe} </dev/null || exit 2")
    breaking = fake_pytest(PASSED_CASE, f"timeout 60 cat {pipe} && touch {tmp_path}/met; exit 2")
    counts = Counter()
    runner.run(dict(order([(tmp_path / "a.xml", passing), (tmp_path / "b.xml", breaking)])), counts)
    assert (tmp_path / "met").exists()
    assert counts == Counter(passed=2, failed=1)


@pytest.mark.parametrize("lost", ["lib/pytest.py", "pyvenv.cfg", "bin/python"])
def test_damaged_environment_is_rebuilt(lost, tmp_path, monkeypatch):
    venv, builds = tmp_path / ".venv", []

    def run(command):
        if "--clear" in command:
            builds.append(command)
            for name in ("lib/pytest.py", "pyvenv.cfg", "bin/python"):
                (venv / name).parent.mkdir(parents=True, exist_ok=True)
                (venv / name).touch()

    monkeypatch.setattr(environments, "_run", run)
    for _ in range(2):
        environments.environment(venv, ROOT / "requirements/runtime.txt")
    assert len(builds) == 1
    (venv / lost).unlink()
    environments.environment(venv, ROOT / "requirements/runtime.txt")
    assert len(builds) == 2


def test_run_stops_after_the_first_failed_stage(tmp_path, monkeypatch):
    python = tmp_path / "python"
    python.write_text(
        """#!/bin/sh
        echo "<testsuite><testcase name='a'>$3</testcase></testsuite>" > "${4#*=}"
        [ -z "$3" ]
        """
    )
    python.chmod(0o755)
    monkeypatch.setattr(runner, "prepare", lambda: str(python))
    results = {"first": "", "second": "<failure/>", "third": ""}
    counts = Counter()
    runner.run_stages([Stage([Command(name, [result])]) for name, result in results.items()], counts)
    assert counts == Counter(passed=1, failed=1)
    assert sorted(path.stem for path in tmp_path.glob("*.xml")) == ["first", "second"]


SHARING_TESTS = """
import pytest

@pytest.fixture(scope="module")
def agent():
    return []

@pytest.mark.parametrize("number", range(20))
def test_sees_all_earlier_tests(number, agent):
    assert agent == list(range(number))
    agent.append(number)
"""


@pytest.mark.gate
@pytest.mark.heavy
def test_tests_that_share_a_fixture_run_on_one_worker_in_order(tmp_path):
    (tmp_path / "test_sharing.py").write_text(SHARING_TESTS)
    command = [sys.executable, "-m", "pytest", "-n2", "-c", ROOT / "pyproject.toml", "--rootdir", tmp_path, tmp_path]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "20 passed" in done.stdout


def write_python(folder, body):
    (folder / "python3.15").write_text(f"#!/bin/sh\n{body}\n")
    (folder / "python3.15").chmod(0o755)


def run_as_old_python(script, path):
    """Run a script in an interpreter that reports version 3.9."""
    program = (
        "import runpy, sys; sys.version_info = (3, 9); del sys.argv[0]; runpy.run_path(sys.argv[0], None, '__main__')"
    )
    command = [sys.executable, "-c", program, script, "--help"]
    return subprocess.run(command, cwd=ROOT, env={"PATH": str(path)}, capture_output=True, text=True)


@pytest.mark.parametrize("script", ["scripts/bench", "scripts/cluster", "scripts/test"])
@pytest.mark.parametrize("has_inactive_shim", [False, True])
def test_old_python_names_the_version_that_is_needed(script, has_inactive_shim, tmp_path):
    if has_inactive_shim:
        write_python(tmp_path, "exit 127")
    done = run_as_old_python(script, tmp_path)
    assert done.returncode == 1
    assert done.stderr == f"{script}: Python 3.15 or newer is needed; this is 3.9, and PATH has no python3.15\n"


@pytest.mark.parametrize("script", ["scripts/bench", "scripts/cluster", "scripts/test"])
def test_old_python_hands_over_to_a_working_one_in_path(script, tmp_path):
    write_python(tmp_path, 'echo "3.15 runs $*"')
    done = run_as_old_python(script, tmp_path)
    assert (done.returncode, done.stdout) == (0, f"3.15 runs {script} --help\n")


@pytest.mark.heavy
def test_benchmark_finds_its_packages_and_names_the_missing_programs(tmp_path):
    bare_python = Path(sys.base_prefix, "bin/python3")
    done = subprocess.run(
        [bare_python, "scripts/bench", "varied"], cwd=ROOT, env={"PATH": str(tmp_path)}, capture_output=True, text=True
    )
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == "bench: this benchmark needs wrk and dnsperf: run `apt install wrk dnsperf`\n"


@pytest.mark.parametrize("path", ["scripts/cluster", "scripts/test", "scripts/lib/host/interpreter.py"])
def test_launchers_parse_on_python_3_6(path):
    source = (ROOT / path).read_text()
    ast.parse(source, feature_version=(3, 6))
    assert "__future__" not in source


def test_license_expression_names_one_license_for_each_shipped_license_file():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    shipped = [path.relative_to(ROOT).as_posix() for path in (ROOT / "pyconsul_agent").rglob("*LICENSE*")]
    assert sorted(project["license-files"]) == sorted(["LICENSE", *shipped])
    assert len(project["license"].split(" AND ")) == len(project["license-files"])


def test_project_files_name_the_required_python():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    required = interpreter.REQUIRED
    assert project["requires-python"] == f">={required}"
    assert re.findall(r"Python :: (3\.\d+)", " ".join(project["classifiers"])) == [required]
    assert (ROOT / ".python-version").read_text() == f"{required}\n"
    assert f"BASE_IMAGE=python:{required}-" in (ROOT / "Dockerfile").read_text()
