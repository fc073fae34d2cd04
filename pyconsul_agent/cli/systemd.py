"""The agent's systemd unit: its text, and the calls of `systemctl` and `journalctl`."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Sequence

from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.errors import one_line
from pyconsul_agent.record import Record

NAME = "pyconsul"
"""Of the unit, its user and its group."""
UNIT = f"{NAME}.service"
MARK = "# Written by `pyconsul install`, which replaces it. `systemctl edit pyconsul` keeps settings of your own.\n"
LOG_LINES_MAX = 200
COMPLAINTS = ("^==> (?!Starting|Consul agent|Log data|WARNING|Joining)", "fatal error|Error starting", "(?i)error|warn")
"""The lines of the agent that say why it does not run, the most telling first."""

_TEXT = """\
[Unit]
Description=pyconsul agent
Wants=network-online.target
After=network-online.target
# No start limit: the agent comes back whenever the cause, such as a full disk, is gone.
StartLimitIntervalSec=0
{assertion}
[Service]
# READY=1 comes when the agent serves; it does not wait for -retry-join, or the first servers would never be ready.
Type=notify
User=pyconsul
Group=pyconsul
StateDirectory=pyconsul
StateDirectoryMode=0750
ExecStart={command}
ExecReload=/bin/kill -HUP $MAINPID
# Without this a server that is told to stop ends with 1, as Consul's does, and so does one that fails.
Environment=PYCONSUL_CLEAN_STOP=1
Restart=on-failure
RestartSec=5
# The exit code of a machine that `cluster remove` has shut out.
RestartPreventExitStatus=78
TimeoutStopSec=20
LimitNOFILE=65536
# DNS on port 53, where it is wanted.
AmbientCapabilities=CAP_NET_BIND_SERVICE
NoNewPrivileges=yes
ProtectSystem=full
ProtectHome=yes

[Install]
WantedBy=multi-user.target
"""
_ASSERTION = "# A machine that lost its enrollment must not start as an open agent.\nAssertPathExists={}\n"
_FIRST_START = "[Unit]\nAssertPathExists=\n\n[Service]\nExecStart=\nExecStart={}\nTimeoutStartSec=infinity\n"


def unit_text(command: Sequence[str], identity_file: str = "") -> str:
    """The unit of an agent. With `identity_file` it starts only while that exists."""
    return _TEXT.format(command=_line(command), assertion=_ASSERTION.format(identity_file) if identity_file else "")


def first_start_text(command: Sequence[str]) -> str:
    """The drop-in for the start that enrolls, which may wait long for a server."""
    return _FIRST_START.format(_line(command))


def _line(command: Sequence[str]) -> str:
    """The words as systemd.service(5) reads them back. `$` is no variable in the path of the program."""
    program, *arguments = command
    return " ".join(map(_quoted, [program, *(each.replace("$", "$$") for each in arguments)]))


def _quoted(word: str) -> str:
    if re.fullmatch(r"[\w/=:,.@+-]+", word, re.ASCII):
        return word
    escaped = re.sub(rb'[^ -~]|["\\]', lambda found: b"\\x%02x" % found[0][0], word.encode("utf-8", "surrogateescape"))
    return '"{}"'.format(escaped.decode().replace("\\x22", '\\"').replace("%", "%%"))


def call(*command: str) -> str:
    """The output of a system program. Raises Failure with its complaint."""
    try:
        done = subprocess.run(command, input="", capture_output=True, errors="replace")  # noqa: S603 - our own words
    except FileNotFoundError:
        raise Failure(f"Error: {command[0]} is not in PATH: install it, or add its folder") from None
    if done.returncode:
        raise Failure(f"Error: `{' '.join(command)}` failed: {one_line(done.stderr.strip())}")
    return done.stdout


class State(Record):
    """What systemd knows of the unit. `invocation` identifies its latest start."""

    file: str
    is_running: bool
    is_wanted: bool
    """It runs, starts, or waits for a restart."""
    has_process: bool
    has_ended: bool
    invocation: str


def state() -> State:
    """The unit's present state. Raises Failure."""
    shown = call("systemctl", "show", "--property=FragmentPath,ActiveState,SubState,Job,MainPID,InvocationID", UNIT)
    told = dict(line.partition("=")[::2] for line in shown.splitlines())
    is_wanted = told["ActiveState"] not in ("inactive", "failed") or bool(told.get("Job"))
    return State(
        file=told["FragmentPath"],
        is_running=told["ActiveState"] in ("active", "reloading"),
        is_wanted=is_wanted,
        has_process=told["MainPID"] != "0",
        has_ended=not is_wanted or told["SubState"].startswith("auto-restart"),
        invocation=told["InvocationID"],
    )


def last_complaint(invocation: str) -> str:
    """The agent's line on why a start ended, else its last error or warning; empty without any. Raises Failure."""
    call("journalctl", "--sync")
    match = f"_SYSTEMD_INVOCATION_ID={invocation}"
    lines = call("journalctl", "--quiet", "--all", "--output=cat", f"--lines={LOG_LINES_MAX}", match).splitlines()
    for sign in COMPLAINTS:
        if found := [line for line in lines if re.search(sign, line)]:
            return found[-1].removeprefix("==> ")
    return ""
