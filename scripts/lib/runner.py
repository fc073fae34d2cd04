"""Runs the stages of scripts/test, and counts their results."""

import contextlib
import os
import secrets
import signal
import subprocess
import time
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

from scripts.lib.host.environments import STAMP, NoEnvironment, environment, fingerprint
from scripts.lib.stages import Stage, stages

ROOT = Path(__file__).resolve().parents[2]
VENV = ROOT / ".venv"
LOCK = ROOT / "requirements/test.txt"
REPORTS = ROOT / "build/reports"
"""The JUnit report of each stage's last run, with the duration of every test."""
SLOWNESS = "5"
"""Tests that run side by side may take this many times as long as the product promises."""
STOPPING_S = 20
"""The time that pytest has to tear its fixtures down after an interrupt."""
RUN_MARK = "PYCONSUL_TEST_RUN"
"""The variable by which a run knows the processes that it has started."""
ONLY_LISTING = {"-h", "--help", "--version", "--co", "--collect-only", "--fixtures", "--markers"}


class Terminated(KeyboardInterrupt):
    """SIGTERM. Unlike Ctrl-C, it may have reached only this process."""


def terminate(*_):
    raise Terminated


def end_leftovers():
    """Kill what this run has started and a dead pytest has left in our process group, such as agents. Linux only."""
    mark = f"{RUN_MARK}={os.environ[RUN_MARK]}".encode()
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # exited, or another user's
            if os.getpgid(int(folder.name)) == os.getpgrp() and mark in (folder / "environ").read_bytes().split(b"\0"):
                os.kill(int(folder.name), signal.SIGKILL)


def exit_codes(commands):
    """Run the commands at the same time. After an interrupt they may tear down first, until a second interrupt."""
    processes = []
    try:
        processes.extend(map(subprocess.Popen, commands))
        return [process.wait() for process in processes]
    except KeyboardInterrupt as interrupt:
        if isinstance(interrupt, Terminated):
            for process in processes:
                process.send_signal(signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            for process in processes:
                process.wait(STOPPING_S)
        raise
    finally:
        for process in processes:
            process.kill()
            process.wait()


def outcomes(report):
    """The outcome of each test in a report. A test that was cut off has no name there, and no outcome."""
    for case in ElementTree.parse(report).iter("testcase") if report.exists() else ():
        tags = {part.tag for part in case}
        if case.get("name"):
            yield "failed" if tags & {"failure", "error"} else "skipped" if "skipped" in tags else "passed"


def fail(counts, reason):
    """Count a failure that is no test's, unless there is one already."""
    print(f"FAILED: {reason}", flush=True)
    counts["failed"] = counts["failed"] or 1


def run(commands, counts):
    """Run pytest commands, given by the path of their report, and add the outcomes of their tests to `counts`."""
    for report in commands:
        report.unlink(missing_ok=True)
    try:
        codes = exit_codes([*command, f"--junitxml={report}"] for report, command in commands.items())
    finally:
        for report in commands:
            counts.update(outcomes(report))
    for code, report in zip(codes, commands, strict=True):
        judge(code, report.exists(), counts)


def judge(code, is_reported, counts):
    """Count an end of pytest that no failed test explains."""
    if code == 5:
        fail(counts, "no test matches. Tests in the long tier need `-m long`.")
    elif code < 0:
        fail(counts, f"pytest was killed by signal {-code}. With -v it names the test that was running.")
    elif code > 1:
        fail(counts, f"pytest stopped with code {code} before it had run all tests; the cause is above.")
    elif not is_reported:
        fail(counts, f"pytest ended with code {code} and without a report. With -v it names the test that was running.")
    elif code and not counts["failed"]:
        fail(counts, "pytest ended with code 1, but reported no failed test.")
    if code or not is_reported:
        end_leftovers()


def prepare() -> str:
    """Create the environment for tests if necessary, and return its interpreter. Raises NoEnvironment."""
    python = environment(VENV, LOCK, stamp="pyconsul-test-stamp")
    if not VENV.is_symlink():  # it includes requirements/runtime.txt, so scripts/cluster can reuse it
        (VENV / STAMP).write_text(fingerprint(ROOT / "requirements/runtime.txt"))
    return python


def run_stage(stage: Stage, counts: Counter[str]) -> None:
    """Run a stage with the programs of its environment first in PATH. Raises NoEnvironment."""
    python = prepare()
    commands = {}
    for command in stage.commands:
        prefix = ["nice"] if command.is_low_priority else []
        commands[REPORTS / f"{command.name}.xml"] = [*prefix, python, "-m", "pytest", *command.arguments]
    path = os.environ.get("PATH", os.defpath)
    os.environ["PATH"] = f"{Path(python).parent}{os.pathsep}{path}"
    try:
        run(commands, counts)
    finally:
        os.environ["PATH"] = path


def run_stages(selected: list[Stage], counts: Counter[str]) -> None:
    """Run the stages in order, until one of them fails."""
    for stage in selected:
        started_at = time.monotonic()
        run_stage(stage, counts)
        if len(selected) > 1:
            print(f"==> {stage.name}: {minutes_since(started_at)} minutes", flush=True)
        if counts["failed"]:
            return


def minutes_since(started_at: float) -> str:
    return f"{(time.monotonic() - started_at) / 60:.1f}"


def main(words):
    os.chdir(ROOT)
    os.environ[RUN_MARK] = secrets.token_hex(8)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # otherwise every subprocess recompiles the package
    os.environ.setdefault("PYTHONHASHSEED", "0")  # make failures that depend on set order reproducible
    os.environ.setdefault("PYCONSUL_TEST_SLOWNESS", SLOWNESS)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # in a background job, pytest would inherit "ignore"
    signal.signal(signal.SIGTERM, terminate)
    started_at, counts = time.monotonic(), Counter()
    try:
        if ONLY_LISTING.intersection(words):
            python = prepare()
            os.execv(python, [python, "-m", "pytest", *words])
        run_stages(stages(words), counts)
        if not (counts["passed"] or counts["failed"]):
            fail(counts, "no test ran.")
    except NoEnvironment as error:
        fail(counts, error)
    except KeyboardInterrupt:
        end_leftovers()
        fail(counts, "interrupted before all tests had run.")
    print(f"in {minutes_since(started_at)} minutes, {counts['skipped']} skipped")
    print(f"{counts['passed']} passed, {counts['failed']} failed")
    return int(bool(counts["failed"]))
