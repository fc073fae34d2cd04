"""Adds our drop-in to the unit that ran Consul, and ends and starts its agent (docs/internals/switch.md).

Nothing here gives systemd a job to stop or restart a running unit, because that would also stop the units that
require it, and run an `ExecStop` that may make the agent leave.
"""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from pyconsul_agent.app.exit_codes import PLANNED_RESTARTS_ENV_VAR
from pyconsul_agent.cli import switched
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.installer import agent_process, launcher, systemd
from pyconsul_agent.cli.installer.agent_process import AgentProcess

POLL_S = 0.02
EXIT_TIMEOUT_S = 30.0
DROP_IN_NAME = "zz-pyconsul.conf"
TEMPORARY_NAME = "zzz-pyconsul.conf"
HEADER = "# Written by `pyconsul install`, and deleted by `pyconsul install -remove`.\n"
HOLD_SETTINGS = "[Service]\nRestart=no\nRestartForceExitStatus=\nExecStop=\nSuccessExitStatus=1 SIGKILL\n"
"""With these, the agent's end neither restarts it nor counts as a failure, which could trigger `OnFailure`."""
RESTART_SETTINGS = ("RestartKillSignal=SIGUSR2", "KillMode=process")
KEEP_SOCKETS_SETTING = f"Environment={PLANNED_RESTARTS_ENV_VAR}=1"
NEEDRESTART_FILE = Path("/etc/needrestart/conf.d/pyconsul.conf")
_RUNNING_STATES = ("active", "activating", "reloading")
_BOUND_UNITS_PREFIX = "# Units to start again: "


def show(unit: str, properties: str) -> dict[str, str]:
    """Return these properties of a unit. One that is unset, or unknown to this systemd, is "". Raises Failure."""
    return dict.fromkeys(properties.split(","), "") | systemd.show_units([unit], properties)[0]


def reload() -> None:
    """Let systemd read the units again. Raises Failure."""
    systemd.run_program("systemctl", "daemon-reload")


# --- the drop-in ---------------------------------------------------------------------------------------------------


def plan_restarts(unit: str, *, is_main_process: bool) -> tuple[list[str], str]:
    """Return the settings for planned restarts, and why a restart is none even with them, or "". Raises Failure."""
    properties = show(unit, "RestartKillSignal,KillMode,ExecStop")
    if not is_main_process:  # with KillMode=process, a stop would end only the wrapper
        return [], "its wrapper does not start the agent with `exec`"
    if not properties["RestartKillSignal"]:
        return [], "systemd is older than version 244"
    settings = [*RESTART_SETTINGS, KEEP_SOCKETS_SETTING]
    # The unit's own KillMode has ended the agent's scripts. After an earlier switch, it is hidden by ours.
    if properties["KillMode"] != "process" or systemd.END_SCRIPTS_SETTING in installed_lines(unit):
        settings.append(systemd.END_SCRIPTS_SETTING)
    return settings, "its ExecStop runs first" if properties["ExecStop"] else ""


def drop_in_path(unit: str) -> Path:
    """Return the path of our permanent drop-in."""
    return systemd.UNIT_FILE.with_name(f"{unit}.d") / DROP_IN_NAME


def drop_in_text(machine: switched.Machine) -> str:
    """Return our permanent drop-in. The mount is writable, because hooks run `setcap` or `chown` on the program."""
    mount = f"BindPaths={launcher.LAUNCHER}:{re.sub(r"([ :\\\"'])", r'\\\1', machine.program).replace('%', '%%')}"
    comment = "# The unit runs pyconsul even if an installer puts Consul's program back."
    return HEADER + "".join(f"{line}\n" for line in ("[Service]", comment, mount, *machine.settings))


def installed_lines(unit: str) -> list[str]:
    """Return the lines of our permanent drop-in, if there is one."""
    path = drop_in_path(unit)
    return path.read_text().splitlines() if path.exists() else []


def hide_from_needrestart(unit: str) -> None:
    """Keep needrestart from restarting the unit after an update of a library, even if it is installed later.

    It never restarted Consul, which has no libraries. The restart would reach every unit that requires this one, and
    seal a Vault. Raises OSError.
    """
    name = unit.replace("\\", "\\\\")
    switched.write_file(NEEDRESTART_FILE, f"{HEADER}$nrconf{{override_rc}}{{'^' . quotemeta('{name}') . '$'}} = 0;\n")


def remove_drop_in(path: Path) -> None:
    """Delete a drop-in, and its directory if that is then empty. Raises OSError."""
    if path.exists():
        path.unlink()
        switched.sync_directories(path.parent)
    with suppress(OSError):  # it is missing, or has other drop-ins
        path.parent.rmdir()


# --- temporary settings --------------------------------------------------------------------------------------------


def _runtime_path(unit: str) -> Path:
    return systemd.SYSTEMD_RUN_DIR / f"{unit}.d" / TEMPORARY_NAME


def _lasting_path(unit: str) -> Path:
    return drop_in_path(unit).with_name(TEMPORARY_NAME)


def hold(unit: str) -> None:
    """Keep systemd from restarting the agent, or running its `ExecStop`, until `release` or the next boot."""
    switched.write_file(_runtime_path(unit), _bound_units_note(unit) + HOLD_SETTINGS)
    reload()


def block(unit: str) -> None:
    """Like `hold`, but also refuse every start until `release`, even after a boot. Raises Failure and OSError."""
    path = _lasting_path(unit)
    comment = "# `pyconsul install -remove` is running, or was interrupted. Run it again.\n"
    comment += _bound_units_note(unit)
    switched.write_file(path, f"{comment}[Unit]\nAssertPathExists=!{str(path).replace('%', '%%')}\n{HOLD_SETTINGS}")
    reload()


def _bound_units_note(unit: str) -> str:
    """Return a comment with the running units that systemd will stop with this one, and will not start again.

    It is a part of the temporary drop-in, so a command that repeats a killed one still finds the units.
    """
    names = set(_noted_bound_units(unit))
    unvisited = " ".join(show(unit, "BoundBy,PropagatesStopTo").values()).split()
    while unvisited:
        name = unvisited.pop()
        if name != unit and name not in names and show(name, "ActiveState")["ActiveState"] in _RUNNING_STATES:
            names.add(name)  # its own end is a job, which also reaches the units that require it
            unvisited += " ".join(show(name, "BoundBy,PropagatesStopTo,RequiredBy,ConsistsOf").values()).split()
    return f"{_BOUND_UNITS_PREFIX}{' '.join(sorted(names))}\n"


def _noted_bound_units(unit: str) -> list[str]:
    paths = filter(Path.exists, (_runtime_path(unit), _lasting_path(unit)))
    notes = (line for path in paths for line in path.read_text().splitlines() if line.startswith(_BOUND_UNITS_PREFIX))
    return [name for note in notes for name in note.removeprefix(_BOUND_UNITS_PREFIX).split()]


def is_held(unit: str) -> bool:
    """Return whether a command has not released the unit yet."""
    return _runtime_path(unit).exists() or _lasting_path(unit).exists()


def release(unit: str) -> None:
    """Delete the temporary settings, and load the unit as it now is. Raises Failure and OSError."""
    for path in (_runtime_path(unit), _lasting_path(unit)):
        remove_drop_in(path)
    reload()


@contextmanager
def _reloading_with(unit: str, command: Sequence[str], mounted_path: Path) -> Iterator[None]:
    lines = [
        "[Service]",
        "PermissionsStartOnly=no",  # otherwise ExecReload would run as root, and outside the sandbox
        f"BindReadOnlyPaths={mounted_path}",
        "ExecReload=",
        f"ExecReload={systemd.quote_command(command)}",  # with `-`, a program that cannot be run would succeed
    ]
    try:
        switched.write_file(_runtime_path(unit), "".join(f"{line}\n" for line in lines))
        reload()
        yield
    finally:
        release(unit)


def run_inside(unit: str, command: Sequence[str], mounted_path: Path) -> tuple[int, str]:
    """Run a command with an active unit's user, variables and sandbox. Raises Failure and OSError.

    Returns its exit code, which is -1 after a signal, and its last line in the journal. `mounted_path` is mounted on
    itself, which fails where our drop-in's mount would.
    """
    with _reloading_with(unit, command, mounted_path):
        with suppress(Failure):  # the command's own result says more
            systemd.run_program("systemctl", "reload", unit)
        result = show(unit, "ExecReload")["ExecReload"]
    ending = re.search(r"pid=([1-9]\d*) ; code=(\w+) ; status=(\d+)", result)
    if ending is None or f"path={command[0]} " not in result:
        raise Failure(f"the settings of {unit} cannot be tried, because it has not run our ExecReload")
    pid, code, status = ending.groups()
    if code != "exited":
        return -1, f"it was ended by signal {status}"
    if status == "0":
        return 0, ""
    systemd.run_program("journalctl", "--sync")
    line = systemd.run_program("journalctl", "--quiet", "--boot", "--output=cat", "--lines=1", f"_PID={pid}").strip()
    return int(status), line or f"it has exited with {status}"


# --- ending and starting -------------------------------------------------------------------------------------------


def wait_until(condition: Callable[[], object], timeout_s: float) -> bool:
    """Return whether the condition has become true in time."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)
    return True


def wait_for_exit(agent: AgentProcess) -> bool:
    """Return whether an agent that was asked to stop has done so in time."""
    return wait_until(lambda: not agent_process.is_running(agent.pid), systemd.STOP_TIMEOUT_S)


def end(unit: str, *, for_restart: bool = False) -> None:
    """End the agent of a held unit without letting it leave, and wait for the unit. Raises Failure.

    For Consul only SIGKILL is safe: each other signal makes some configuration leave, which ends the node's sessions.
    Our agent can pass its sockets on `for_restart`.
    """
    if for_restart and (agent := agent_process.find_in(unit)):
        _signal(agent.pid, signal.SIGUSR2)
        wait_for_exit(agent)

    # A unit that keeps failing may be in its next start when it is held. Its hook then ends, and an agent appears after
    # the first look, from the release that the caller is about to replace. So each look kills what it finds.
    def has_ended() -> bool:
        agent = agent_process.find_in(unit)
        properties = show(unit, "MainPID,ControlPID,ActiveState,SubState")
        is_starting = properties["SubState"] in ("condition", "start-pre", "start")  # the last for Type=forking
        pids = [agent.pid if agent else 0, int(properties["MainPID"])]  # a wrapper may start another agent
        pids += [int(properties["ControlPID"])] if is_starting else []
        for pid in filter(None, pids):
            _signal(pid, signal.SIGKILL)
        return not (any(pids) or is_starting or properties["ActiveState"] == "deactivating")

    if not wait_until(has_ended, EXIT_TIMEOUT_S):
        raise Failure(f"Error: {unit} has not ended: see `systemctl status {unit}`")


def _signal(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def start(unit: str) -> None:
    """Release the unit, and start it unless its agent runs, with the units bound to it. Raises Failure and OSError."""
    bound_units = _noted_bound_units(unit)
    release(unit)
    properties = show(unit, "ActiveState,SubState")
    if properties["ActiveState"] == "failed":
        systemd.run_program("systemctl", "reset-failed", unit)  # it may have reached its start limit
    # `start` does nothing to a unit that waits for RestartSec, or that has RemainAfterExit.
    is_idle = properties["SubState"].startswith(("auto-restart", "exited")) and agent_process.find_in(unit) is None
    systemd.run_program("systemctl", "restart" if is_idle else "start", "--no-block", unit)
    # A transient unit has vanished with its end.
    if names := [name for name in bound_units if show(name, "CanStart")["CanStart"] == "yes"]:
        systemd.run_program("systemctl", "start", "--no-block", *names)


def wait_for_agent(unit: str, timeout_s: float) -> AgentProcess:
    """Return the agent of a unit that is starting. Raises Failure if there is none."""
    deadline = time.monotonic() + timeout_s
    while (agent := agent_process.find_in(unit)) is None:
        state = systemd.state(unit)
        if state.has_ended or time.monotonic() >= deadline:
            cause = systemd.failure_cause(state.invocation) or f"see `journalctl -u {unit}`"
            raise Failure(f"Error: {unit} has not started an agent: {cause}")
        time.sleep(POLL_S * 5)
    return agent
