"""How the image's init stops each shape of entry script, under both of the image's shells. Needs no container."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from typing import NamedTuple

import pytest

from scripts.lib.host.speed import SLOWNESS
from tests.support.platforms import needs_proc
from tests.support.processes import ROOT
from tests.support.programs import program
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.process, needs_proc]

INIT = ROOT / "docker/pyconsul-init"
DOCKER_STOP_S = 10
PROGRAM = """
import os, signal, sys, time

name = sys.argv[1]
signals = []
for handled in ("INT", "TERM", *sys.argv[2:]):
    signal.signal(signal.Signals["SIG" + handled], lambda *_: signals.append(1))
with open(name + ".pid", "w") as file:
    print(os.getpid(), file=file)
os.replace(name + ".pid", name + ".ready")
while not signals:
    time.sleep(0.02)
time.sleep(1.6 if name == "app" else 0.2)
os.write(1, b"stopped\\n")
with open("events", "a") as events:
    print("app-signaled-twice" if name == "app" and len(signals) > 1 else name, file=events)
"""
"""Stands in for an agent, a job or an application. The last takes longer to stop than the init waits for a script."""
WORKER = """
import os, signal, subprocess, sys

for handled in sys.argv[1:]:
    signal.signal(signal.Signals["SIG" + handled], lambda *_: open("stopping", "w").close())
job = subprocess.Popen([os.environ["SHELL"], "inner"])
open("worker.ready", "w").close()
job.wait()
with open("events", "a") as events:
    print("worker", file=events)
"""
"""Runs the inner script as a job, and lets it finish after one of the given signals."""


class Shape(NamedTuple):
    """A script, and its events in order: programs that have stopped cleanly, and what the scripts have noted."""

    script: str
    events: str
    inner: str = ""
    exit_code: int = 0


AGENT = "consul agent & agent=$!; "
STOP_AGENT = "kill $agent; wait $agent; exit 0"
TRAP = f"{AGENT} trap '{STOP_AGENT}' TERM; "
ORDERED_TRAP = f"& app=$!; {AGENT} trap 'kill $app; wait $app; {STOP_AGENT}' TERM; "
NESTED = TRAP + "$SHELL inner; exit 1"
LOOP = "while :; do echo step >>events; sleep 600; done"
JOB_LOOP = "while :; do run job; sleep 600; done"
NOTE_AND_EXIT = "echo trap >>events; exit"
LAUNCHER = f"& app=$!; trap 'kill $app; wait $app; {NOTE_AND_EXIT}' TERM INT; wait"
ONLY_WAIT = "& trap 'wait; exit 0' TERM; wait"
SHELL_JOB = "until [ -e stopping ]; do sleep 0.1; done; sleep 1.6 && echo job >>events"
CLEAN_UP = "sleep 0.3 && echo cleaned >>events"
SHAPES = {
    "no trap": Shape(AGENT + "wait", "agent", exit_code=143),
    "no trap, tee": Shape("consul agent | tee log; exit", "agent", exit_code=143),
    "no trap, nested loop": Shape(AGENT + "$SHELL inner; exit", "step agent", LOOP, exit_code=143),
    "exec": Shape("exec consul agent", "agent"),
    "ordered trap": Shape(f"run app {ORDERED_TRAP} wait", "app agent"),
    "ordered trap, background launcher": Shape(
        f"$SHELL inner {ORDERED_TRAP} wait", "app trap agent", f"run app {LAUNCHER}"
    ),
    "ordered trap, background subshell": Shape(f"(run app {LAUNCHER}) {ORDERED_TRAP} wait", "app trap agent"),
    "ordered trap, background loop": Shape(f"{LOOP} & run app {ORDERED_TRAP} wait", "step app agent"),
    "trap that waits for a background function": Shape(
        f"f() {{ run app & wait; echo after >>events; }}; f & f=$!; {AGENT}"
        f"trap 'read app <app.ready; kill $app; wait $f; {STOP_AGENT}' TERM; wait",
        "app after agent",
    ),
    "trap only waits": Shape(f"consul agent {ONLY_WAIT}", "agent"),
    "trap only waits, tee": Shape(f"consul agent | tee log {ONLY_WAIT}", "agent"),
    "trap only waits, two filters": Shape(f"consul agent 2>&1 | cat | tee log {ONLY_WAIT}", "agent"),
    "postponed by a command": Shape(f"run app {ORDERED_TRAP} sleep 600; exit 1", "app agent"),
    "postponed by the agent": Shape("trap 'exit 0' TERM; consul agent | tee log; exit 1", "agent"),
    "postponed by its own loop": Shape(TRAP + LOOP, "step agent"),
    "postponed by a piped loop": Shape(f"{TRAP} {LOOP} | tee log", "step agent"),
    "nested loop": Shape(NESTED, "step agent", LOOP),
    "nested loop, during its job": Shape(NESTED, "job agent", JOB_LOOP),
    "nested loop with a trap": Shape(NESTED, "step trap agent", f"trap '{NOTE_AND_EXIT}' TERM; {LOOP}"),
    "nested application": Shape(NESTED, "app after agent", "run app; echo after >>events"),
    "nested application, trap on exit": Shape(NESTED, "app trap agent", f"trap '{NOTE_AND_EXIT}' EXIT; run app"),
    "launcher": Shape(NESTED, "app trap agent", f"run app {LAUNCHER}"),
    "launcher with a slow trap": Shape(NESTED, "trap agent", f"trap 'sleep 2 && {NOTE_AND_EXIT}' TERM; sleep 600"),
    "launcher that only waits": Shape("trap 'exit 0' TERM; $SHELL inner; exit 1", "agent", f"consul agent {ONLY_WAIT}"),
    "launcher of a program that handles QUIT": Shape(NESTED, "app agent", "run app QUIT & trap 'kill $!' TERM; wait"),
    "worker with a shell job": Shape(f"worker INT TERM {ORDERED_TRAP} wait", "job worker agent", SHELL_JOB),
    "worker with a nested shell job": Shape(
        f"worker INT TERM {ORDERED_TRAP} wait", "job worker agent", f"$SHELL -c '{SHELL_JOB}'; exit"
    ),
    "worker that is stopped with INT": Shape(
        f"worker INT {ORDERED_TRAP.replace('kill $app', 'kill -INT $app')} wait", "job worker agent", SHELL_JOB
    ),
    "foreground worker whose job has a trap": Shape(
        TRAP + "worker INT TERM; exit 1", "job worker agent", f"trap '{NOTE_AND_EXIT}' TERM; {SHELL_JOB}"
    ),
    "nested clean-up": Shape(NESTED, "app cleaned agent", f"run app; {CLEAN_UP}"),
    "nested clean-up on exit": Shape(NESTED, "app cleaned agent", f"trap '{CLEAN_UP}' EXIT; run app"),
    "slow nested clean-up in a trap": Shape(
        NESTED, "app cleaned agent", f"run app & trap 'kill $!; wait; sleep 1.5; {CLEAN_UP}; exit' TERM; wait"
    ),
    "clean-up in a trap, after a plain command": Shape(
        NESTED, "cleaned agent", f"trap '{CLEAN_UP}; exit' TERM; sleep 600"
    ),
}
SHAPES_OF_SH = {
    "ordered trap, program that handles QUIT": Shape(f"run app QUIT {ORDERED_TRAP} wait", "app agent"),
    "launcher that restarts its application": Shape(
        NESTED, "app trap agent", f"trap '{NOTE_AND_EXIT}' TERM; while :; do run app; done"
    ),
}
"""These need to know whether a shell is in `wait`, which bash does not show."""
TABLE = [
    pytest.param(shell, shape, id=f"{shell}: {name}")
    for shell, shapes in (("sh", SHAPES | SHAPES_OF_SH), ("bash", SHAPES))
    for name, shape in shapes.items()
]


def stop_script(directory, shell, shape):
    """Start a script under the init, stop it as Docker does, and return the exit code and the events."""
    (directory / shell).symlink_to(program("busybox" if shell == "sh" else shell))
    for name, source in (("consul", PROGRAM), ("run", PROGRAM), ("worker", WORKER)):
        (directory / name).write_text(f"#!{sys.executable} -IS{source}")
        (directory / name).chmod(0o755)
    (directory / "inner").write_text(shape.inner)
    (directory / "events").touch()
    environ = {"PATH": f"{directory}:{os.defpath}", "SHELL": shell}
    names = ["agent", *(name for name in ("app", "job") if f"run {name}" in shape.script + shape.inner)]
    if "worker" in shape.script:
        names.append("worker")
    # Tests that were started with `&` would pass on their ignored signals.
    command = ["env", "--default-signal", sys.executable, "-IS", INIT, "--script", shell, "-c", shape.script]
    with subprocess.Popen(command, cwd=directory, env=environ, start_new_session=True) as init:
        try:
            wait_for(lambda: all((directory / f"{name}.ready").exists() for name in names), "the programs run")
            init.terminate()
            return init.wait(DOCKER_STOP_S * SLOWNESS), (directory / "events").read_text().split()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(init.pid, signal.SIGKILL)


@pytest.mark.parametrize(("shell", "shape"), TABLE)
def test_script_stops_in_order_and_repeats_nothing(tmp_path, shell, shape):
    assert stop_script(tmp_path, shell, shape) == (shape.exit_code, shape.events.split())


@pytest.mark.parametrize("shell", ["sh", "bash"])
@pytest.mark.parametrize(("script", "exit_code"), [(NESTED, 0), (f"run app & {AGENT} $SHELL inner; exit", 143)])
def test_loop_without_a_pause_starts_its_job_at_most_once_more(tmp_path, shell, script, exit_code):
    shape = Shape(script, "", "while :; do echo step >>events; run job; done")
    code, events = stop_script(tmp_path, shell, shape)
    assert code == exit_code
    assert "agent" in events
    assert events.count("step") <= 2
