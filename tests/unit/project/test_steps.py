"""The table of checks: what it names exists, results are counted right, and a failed download is told from a fault."""

import dataclasses
import re
import shlex
import shutil
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from scripts import steps
from scripts.steps import STEPS, Step
from tests.support import downloads
from tests.support.environments import environment

ROOT = Path(__file__).resolve().parents[3]
COMMANDS = sorted({command for step in STEPS for form in steps.LIMITS_S if (command := step.command(form))})


def test_names_are_unique_and_each_step_runs_somewhere():
    assert len({step.name for step in STEPS}) == len(STEPS)
    assert all(step.quick or step.short or step.long for step in STEPS)


@pytest.mark.parametrize("command", COMMANDS)
def test_the_program_of_a_command_exists(command):
    program, *words = shlex.split(re.sub(r"^env (\w+=\S* )+", "", command))
    if program == "python":
        assert words[0] == "-m"
        assert find_spec(words[1])
    elif "/" in program:
        assert (ROOT / program).stat().st_mode & 0o100
    else:
        assert shutil.which(program, path=Path(sys.executable).parent)


def run(text, code=0):
    """What comes of a step that prints `text` and ends with `code`; and what is shown of it."""
    lines = []
    command = shlex.join([sys.executable, "-c", f"print({text!r}); raise SystemExit({code})"])
    return steps.run(Step("one", quick=command), "quick", lines.append), "".join(lines)


@pytest.mark.parametrize(
    ("text", "code", "passed", "failed"),
    [
        ("ok 1\n12 passed, 0 failed", 0, 12, 0),
        ("3 passed, 2 failed, 1 skipped in 4.5s", 1, 3, 2),
        ("3 passed, 1 error in 4.5s", 1, 3, 1),
        ("Found 2 errors in 1 file", 1, 0, 2),
        ("All checks passed!", 0, 1, 0),
        ("no closing line", 3, 0, 1),
        ("5 passed, 0 failed", 1, 5, 1),
        ("0 passed, 0 failed, 1 skipped", 0, 0, 0),
    ],
)
def test_results_are_counted_from_the_closing_line_and_the_exit_code(text, code, passed, failed):
    result, shown = run(text, code)
    assert (result.passed, result.failed) == (passed, failed)
    assert text in shown


def test_a_step_that_does_not_end_is_ended_with_what_it_started(monkeypatch):
    monkeypatch.setitem(steps.LIMITS_S, "quick", 0.2)
    result = steps.run(Step("one", quick="sh -c 'sleep 60 & sleep 60'"), "quick", lambda _: None)
    assert (result.passed, result.failed) == (0, 1)


@pytest.mark.parametrize(
    "line",
    [
        "ERROR: Could not find a version that satisfies the requirement h2 (from versions: none)",
        "E: Failed to fetch http://deb.debian.org/debian/pool/main/s/serf/serf.deb  Connection timed out",
        "E: Unable to fetch some archives, maybe run apt-get update?",
        "W: Failure: Temporary failure resolving 'deb.debian.org'",
        "npm ERR! network request to https://registry.npmjs.org/consul failed, reason: socket hang up",
        "npm error code ETIMEDOUT",
        "npm ERR! code E503",
        "E: Couldn't download packages: adduser",
    ],
)
def test_a_failed_download_is_told_apart(line, capsys):
    result, _ = run(f"{line}\n0 passed, 1 failed", 1)
    assert steps.report([result]) == 1
    assert f"not good: one, A DOWNLOAD FAILED: {line}\n" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("said", "failures", "attempts", "code"),
    [("Read timed out", 0, 1, 0), ("Read timed out", 2, 3, 0), ("Read timed out", 9, 3, 1), ("syntax error", 1, 1, 1)],
)
def test_only_a_failed_download_is_repeated(said, failures, attempts, code, tmp_path, monkeypatch):
    monkeypatch.setattr(downloads, "PAUSES_S", (0, 0))
    script = f"echo {said} | tee -a attempts; test $(wc -l < attempts) -gt {failures}"
    assert downloads.run_download(["sh", "-c", script], cwd=tmp_path).returncode == code
    assert (tmp_path / "attempts").read_text().count(said) == attempts


def test_another_failure_is_no_download():
    result, _ = run("AssertionError: code EXPECTED\n0 passed, 1 failed", 1)
    assert not result.no_download
    fine, _ = run("E: Failed to fetch once, then it came\n1 passed, 0 failed")
    assert not fine.no_download


def test_steps_run_in_lanes_and_each_is_reported(capfd):
    told = [Step("slow", quick="sh -c 'sleep 0.2; echo 2 passed'", lane=2), Step("quick", quick="echo 1 passed")]
    results = steps.run_all(told, "quick")
    assert {result.step.name: result.passed for result in results} == {"slow": 2, "quick": 1}
    shown = capfd.readouterr().out
    assert re.search(r"(?s)quick: echo.*slow: sh", shown)
    assert re.findall(r"==> (\d) of 2 steps done after \d+:\d\d\n", shown) == ["1", "2"]


def test_what_publishes_ports_is_over_before_others_begin(capfd):
    told = [Step("two", quick="echo 1 passed", lane=2), Step("one", quick="echo 1 passed"),
            Step("first", quick="echo 1 passed", lane=0)]  # fmt: skip
    first, *_ = steps.run_all(told, "quick")
    assert first.step.name == "first"
    assert capfd.readouterr().out.startswith("==> first")


def test_the_long_form_is_the_short_one_where_there_is_no_other():
    step = Step("one", short="a")
    assert (step.command("quick"), step.command("short"), step.command("long")) == ("", "a", "a")
    assert dataclasses.replace(step, long="b").command("long") == "b"


def test_an_environment_that_is_linked_from_another_checkout_is_never_made_again(tmp_path):
    other = tmp_path / "other"
    (other / "bin").mkdir(parents=True)
    (other / "bin" / "python").touch()
    (tmp_path / ".venv").symlink_to(other)
    assert environment(tmp_path / ".venv", ROOT / "requirements.lock") == str(tmp_path / ".venv" / "bin" / "python")
    assert [path.name for path in other.iterdir()] == ["bin"]
