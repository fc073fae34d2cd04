"""Reads, stops and replaces `consul.service`, for `install -from-consul` (docs/guides/from-consul.md).

The agent's unit cannot take that name as an alias, because removing HashiCorp's package stops and disables whatever has
it. A placeholder takes the name instead. It starts the agent, and refuses to be stopped.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from pyconsul_agent.cli import systemd
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.primitives.record import Record

UNIT = systemd.ALIAS
KEPT_SUFFIX = ".before-pyconsul"
"""The suffix of Consul's own unit file and drop-ins while the placeholder has their name."""
PROC = Path("/proc")
PROGRAM_NAMES = ("consul", "pyconsul")
EXIT_TIMEOUT_S = 30.0
EXIT_POLL_S = 0.01
PLACEHOLDER = f"""\
# Written by `pyconsul install -from-consul`. `pyconsul install -remove` gives Consul this name back.
[Unit]
Description=Consul's name for {systemd.UNIT}; stop and restart that unit instead
Wants={systemd.UNIT}
After={systemd.UNIT}
# Removing Consul's package stops this unit, which would stop every unit that requires it.
RefuseManualStop=yes

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/true
ExecReload=/bin/systemctl reload {systemd.UNIT}
"""
NO_RESTART_DROP_IN = "[Service]\nRestart=no\nRestartForceExitStatus=\nExecStop=\n"
OWN_SETTINGS = (
    "Description", "Documentation", "StartLimit", "Type", "NotifyAccess", "PIDFile", "User", "Group",
    "SupplementaryGroups", "ExecStart", "ExecStop", "ExecReload", "KillMode", "KillSignal", "SendSIG", "Restart",
    "SuccessExitStatus", "Timeout", "WatchdogSec", "SyslogIdentifier",
)  # fmt: skip
"""The beginnings of the settings that the agent's unit decides. It inherits all others."""
INHERITED_HOOKS = ("ExecStartPre", "ExecStartPost")
UNSUPPORTED_SETTINGS = ("DynamicUser", "RootDirectory", "RootImage", "LoadCredential", "SetCredential", "Sockets")
"""The beginnings of settings whose effect depends on the unit's name, or that hide the machine's files."""


class RunningConsul(Record, kw_only=True):
    """How the agent in `consul.service` was started. It may be pyconsul 0.11.0, under a drop-in."""

    flags: tuple[str, ...]
    environ: Mapping[str, str]
    working_dir: str
    uid: int
    gid: int
    groups: tuple[str, ...]
    settings: Mapping[str, list[str]]
    """The lines that the agent's unit inherits, by section."""


def main_pid() -> int:
    """Return the process ID of the unit's agent, or 0 if it is not running. Raises Failure."""
    return int(_show("MainPID")["MainPID"])


def read_running() -> RunningConsul:
    """Describe the running agent. Raises OSError, or Failure for a layout that cannot be carried over."""
    unit = _show("MainPID,ExecStart,DropInPaths")
    if unit["MainPID"] == "0":
        raise Failure(f"{UNIT} is not running: start it, so that its flags and its cluster can be read")
    program = unit["ExecStart"].partition("path=")[2].partition(" ;")[0]
    process = PROC / unit["MainPID"]
    words = os.fsdecode((process / "cmdline").read_bytes()).split("\0")[:-1]
    if os.path.basename(program) not in PROGRAM_NAMES or "agent" not in words[1:3]:
        raise Failure(f"{UNIT} starts {program}, whose steps cannot be carried over: let it start `consul agent`")
    for path in map(Path, unit["DropInPaths"].split()):
        if path.parent.name == f"{UNIT}.d" and path.parent != _drop_in_dir() and path != _no_restart_path():
            raise Failure(f"the drop-in {path} is outside {_drop_in_dir()}: move it there")
    status = dict(line.split(":", 1) for line in (process / "status").read_text(errors="replace").splitlines())
    variables = os.fsdecode((process / "environ").read_bytes()).split("\0")
    return RunningConsul(
        flags=tuple(words[words.index("agent", 1) + 1 :]),
        environ=dict(variable.partition("=")[::2] for variable in variables),
        working_dir=os.readlink(process / "cwd"),
        uid=int(status["Uid"].split()[0]),
        gid=int(status["Gid"].split()[0]),
        groups=tuple(status["Groups"].split()),
        settings=inherited_settings(systemd.run_program("systemctl", "cat", UNIT)),
    )


def inherited_settings(unit_text: str) -> dict[str, list[str]]:
    """Return the lines of a unit and its drop-ins that the agent's unit takes over, by section. Raises Failure."""
    settings: dict[str, list[str]] = {"[Unit]": [], "[Service]": []}
    section = ""
    for line in _logical_lines(unit_text):
        name, _, value = (part.strip() for part in line.partition("="))
        if line.startswith("["):
            section = line
        elif name.startswith(UNSUPPORTED_SETTINGS) and value not in ("", "no", "false"):
            raise Failure(f"{UNIT} has {name}=, which cannot be carried over: remove that setting")
        elif section in settings and (name in INHERITED_HOOKS or not name.startswith(OWN_SETTINGS)):
            settings[section].append(line)
    return settings


def _logical_lines(text: str) -> Iterator[str]:
    """Yield a unit's lines without comments, and with continued lines joined. See systemd.syntax(7)."""
    lines = (line.strip() for line in text.splitlines())
    joined = "\n".join(line for line in lines if not line.startswith(("#", ";"))).replace("\\\n", " ")
    return filter(None, joined.splitlines())


def prevent_restart() -> None:
    """Keep systemd from restarting the agent, or running its `ExecStop`, until the next boot. Raises OSError."""
    _write(_no_restart_path(), NO_RESTART_DROP_IN)


def kill() -> None:
    """End the agent at once, and wait for that. Raises Failure.

    No other signal is safe: each makes some configuration leave its cluster, which ends the node's sessions. systemd
    sees no request to stop, so the units that require this one keep running.
    """
    if not main_pid():
        return
    systemd.run_program("systemctl", "kill", "--signal=KILL", UNIT)
    deadline = time.monotonic() + EXIT_TIMEOUT_S
    while main_pid() or _show("ActiveState")["ActiveState"] == "deactivating":
        if time.monotonic() > deadline:
            raise Failure(f"Error: {UNIT} has not ended: see `systemctl status consul`")
        time.sleep(EXIT_POLL_S)


def start_again() -> None:
    """Undo `prevent_restart` and `kill`. Raises Failure and OSError."""
    _allow_restart()
    systemd.run_program("systemctl", "daemon-reload")
    systemd.run_program("systemctl", "start", "--no-block", UNIT)


def has_placeholder() -> bool:
    """Return whether the placeholder has Consul's name."""
    path = _unit_path()
    return path.is_file() and path.read_text(errors="replace").startswith(PLACEHOLDER.partition("\n")[0])


def install_placeholder() -> None:
    """Set Consul's unit aside, and put the placeholder there. It can be repeated. Raises Failure and OSError."""
    if not has_placeholder():
        if os.path.lexists(_unit_path()):
            _unit_path().replace(_kept(_unit_path()))
        _write(_unit_path(), PLACEHOLDER)
    if _drop_in_dir().exists() and not _kept(_drop_in_dir()).exists():
        _drop_in_dir().rename(_kept(_drop_in_dir()))
    _allow_restart()
    systemd.run_program("systemctl", "daemon-reload")


def follow_agent() -> None:
    """Start the placeholder. At a boot, it then starts with the agent, so that can be disabled. Raises Failure."""
    systemd.run_program("systemctl", "disable", UNIT)
    systemd.run_program("systemctl", "start", "--no-block", UNIT)


def remove_placeholder() -> None:
    """Give Consul its unit back, without starting it. Raises Failure and OSError."""
    if has_placeholder():
        # An active placeholder would make `systemctl start consul` do nothing.
        _write(_unit_path(), PLACEHOLDER.replace("RefuseManualStop=yes", ""))
        systemd.run_program("systemctl", "daemon-reload")
        systemd.run_program("systemctl", "stop", "--job-mode=ignore-dependencies", UNIT)
        _unit_path().unlink()
    for path in (_unit_path(), _drop_in_dir()):
        if os.path.lexists(_kept(path)) and not os.path.lexists(path):
            _kept(path).rename(path)
    # The drop-in of 0.11.0's guide would start pyconsul again.
    (_drop_in_dir() / "pyconsul.conf").unlink(missing_ok=True)
    _allow_restart()
    systemd.run_program("systemctl", "daemon-reload")


def _allow_restart() -> None:
    _no_restart_path().unlink(missing_ok=True)
    with suppress(OSError):  # it is missing, or has other drop-ins
        _no_restart_path().parent.rmdir()


def _write(path: Path, text: str) -> None:
    from pyconsul_agent.env.durable import atomic_file

    path.parent.mkdir(exist_ok=True)
    with atomic_file(str(path), mode=0o644) as file:
        file.write(text.encode())


def _show(properties: str) -> dict[str, str]:
    return dict.fromkeys(properties.split(","), "") | systemd.show_units([UNIT], properties)[0]


def _unit_path() -> Path:
    return systemd.UNIT_FILE.with_name(UNIT)


def _drop_in_dir() -> Path:
    return systemd.UNIT_FILE.with_name(f"{UNIT}.d")


def _no_restart_path() -> Path:
    return systemd.SYSTEMD_RUN_DIR / f"{UNIT}.d" / "zz-pyconsul.conf"


def _kept(path: Path) -> Path:
    return path.with_name(path.name + KEPT_SUFFIX)
