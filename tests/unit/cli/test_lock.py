"""The command `lock` as a process: its program, and all that this starts, never outlive the lock."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from pyconsul_agent.cli.process_group import GUARD_SCRIPT
from pyconsul_agent.env import boot_clock
from tests.unit.cli.versioned_support import consul as command_line

ROOT = Path(__file__).resolve().parents[3]
PATIENCE_S = 60.0
FAMILY = "sleep 600 & echo started; wait"
"""Its standard output ends only when the grandchild has ended too."""


@contextmanager
def run_lock_command(consul, *flags):
    with subprocess.Popen(
        [sys.executable, "-m", "pyconsul_agent", "lock", *flags, "job", FAMILY], cwd=ROOT, text=True,
        env={**os.environ, **consul.env, "SHELL": "/bin/sh"}, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    ) as command:  # fmt: skip
        try:
            assert command.stdout.readline() == "started\n"
            yield command
        finally:
            command.kill()


@pytest.mark.gate
def test_lost_lock_kills_process_group_and_exits_3(consul):
    with run_lock_command(consul) as command:
        consul.kv.delete("job/.lock")
        errors = command.communicate(timeout=PATIENCE_S)[1]
    assert (command.returncode, errors.splitlines()[-1]) == (3, "Lock lost: its key was released or deleted")


@pytest.mark.parametrize(("holders", "kind"), [(1, "lock"), (2, "semaphore")])
def test_non_lock_key_error_matches_consul(consul, holders, kind):
    consul.kv.put("job/.lock", "a setting")
    code, _, errors = command_line(str(consul.http), "lock", f"-n={holders}", "job", "true")
    assert code == 1
    assert f"Existing key does not match {kind} use" in errors


@pytest.mark.gate
def test_process_group_dies_with_lock_command(consul):
    with run_lock_command(consul, "-n=2") as command:
        command.kill()
        assert command.communicate(timeout=PATIENCE_S) == ("", "")


@pytest.mark.gate
def test_command_dies_of_sigterm_after_it_has_cut_its_program_short_and_released_the_lock(consul):
    with run_lock_command(consul) as command:
        command.terminate()
        command.communicate(timeout=PATIENCE_S)
    assert (command.returncode, consul.kv.keys()) == (-signal.SIGTERM, [])


@pytest.mark.gate
def test_process_group_dies_when_child_kills_command_immediately(consul):
    done = subprocess.run(
        [sys.executable, "-m", "pyconsul_agent", "lock", "job", "kill -9 $PPID; sleep 600"], cwd=ROOT, check=False,
        env={**os.environ, **consul.env, "SHELL": "/bin/sh"}, capture_output=True, timeout=PATIENCE_S,
    )  # fmt: skip
    assert done.returncode == -signal.SIGKILL


def test_guard_kills_process_group_at_deadline():
    with (
        subprocess.Popen(["sleep", "600"], process_group=0) as program,
        subprocess.Popen([sys.executable, "-I", "-S", GUARD_SCRIPT], stdin=subprocess.PIPE, bufsize=0) as guard,
    ):
        guard.stdin.write(f"{program.pid}\n{boot_clock.now()}\n".encode())
        assert program.wait(PATIENCE_S) == -signal.SIGKILL


@pytest.fixture
def own_signals():
    """For `lock` in this process, which sets handlers."""
    before = {number: signal.getsignal(number) for number in signal.valid_signals()}
    yield
    for number, handler in before.items():
        if signal.getsignal(number) != handler:
            signal.signal(number, handler)


@pytest.mark.usefixtures("own_signals")
@pytest.mark.parametrize(
    ("flags", "program", "code"),
    [
        (["-child-exit-code"], "kill -INT $PPID; exec sleep 600", 2),
        (["-child-exit-code"], "trap 'exit 0' TERM; kill -INT $PPID; while :; do :; done", 0),
        (["-child-exit-code=false"], "kill -TERM $PPID; exec sleep 600", 0),
        ([], "trap 'exit 0' TERM; kill -TERM $PPID; while :; do :; done", 0),
        (["-child-exit-code=false"], "kill -INT $PPID; exec sleep 600", 0),
        (["-child-exit-code=false"], "exit 7", 0),
        ([], "exit 7", 2),
    ],
    ids=[
        "interrupted",
        "ends-well",
        "terminated-as-in-consul",
        "terminated-but-ends-well",
        "interrupted-as-in-consul",
        "failed-as-in-consul",
        "failed",
    ],
)
def test_interrupted_child_counts_as_failed(consul, flags, program, code):
    assert command_line(str(consul.http), "lock", *flags, "job", program, PATH=os.environ["PATH"])[0] == code
    assert consul.kv.keys() == []


@pytest.mark.gate
def test_program_that_ends_well_on_sigterm_is_not_hidden_by_its_shell(consul, tmp_path):
    program = tmp_path / "job"
    program.write_text("#!/bin/sh\ntrap 'exit 0' TERM; echo started; while :; do :; done\n")
    program.chmod(0o755)
    words = [sys.executable, "-m", "pyconsul_agent", "lock", f"-http-addr={consul.http}", "job", program, "--daily"]
    with subprocess.Popen(words, cwd=ROOT, env={**os.environ, "SHELL": "/bin/sh"}, stdout=subprocess.PIPE) as command:
        assert command.stdout.readline() == b"started\n"
        command.terminate()
        assert command.wait(PATIENCE_S) == 0
