"""Generates the agent's systemd unit, and wraps `systemctl` and `journalctl`.

This module needs only the standard library, so that `scripts/install` can use it from a bare checkout.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.errors import one_line

NAME = "pyconsul"
"""The name of the unit, its user and its group."""
UNIT = f"{NAME}.service"
UNIT_FILE = Path("/etc/systemd/system", UNIT)
CONSUL_DROP_IN = Path(f"{UNIT_FILE}.d", "from-consul.conf")
"""It exists on a machine that 0.12.0 has switched from Consul, until 0.13.0 has moved its agent to Consul's unit."""
ALIAS = "consul.service"
ALIAS_LINE = f"Alias={ALIAS}"
APPLICATIONS = ("vault.service", "nomad.service", "patroni.service")
SYSTEMD_RUN_DIR = Path("/run/systemd/system")
"""A directory that exists if systemd is the init system. See sd_booted(3)."""
GENERATED_MARKER = (
    "# Written by `pyconsul install`, which replaces it. `systemctl edit pyconsul` keeps settings of your own.\n"
)
"""The first line of a generated unit. Do not reword it: after a rollback, the earlier release must recognize it."""
STOP_TIMEOUT_S = 20.0
STOP_POLL_S = 0.05
LOG_LINES_MAX = 200
CAUSE_LINES_MAX = 6
ERROR_LINE_PATTERNS = (
    "^==> (?!Starting|Consul agent|Log data|WARNING|Joining)",
    "fatal error|Error starting",
    "(?i)error|warn",
)
"""The patterns of log lines that explain why the agent is not running, most informative first."""

END_SCRIPTS_SETTING = """ExecStopPost=-+/bin/sh -c "trap '' HUP; exec systemctl kill --signal=HUP %n\""""

_UNIT_TEMPLATE = """\
[Unit]
Description=pyconsul agent
Wants=network-online.target
After=network-online.target
# These stop before the agent, which they need to give up their locks and registrations.
Before={before}
# Disable the start limit, so that the agent recovers once a fault such as a full disk is fixed.
StartLimitIntervalSec=0
{assertion}
[Service]
# The agent is ready once it serves requests. If it waited for -retry-join, the first servers would never be ready.
Type=notify
User=pyconsul
Group=pyconsul
{group}StateDirectory=pyconsul
StateDirectoryMode=0750
ExecStart={command}
ExecReload=/bin/sh -c "kill -HUP $$MAINPID"
# This signal stops the agent without leaving its cluster, so its services stay registered during a restart.
RestartKillSignal=SIGUSR2
# Signal only the agent, which stops its checks. During a restart, another process holds its sockets.
KillMode=process
# The agent cannot stop its scripts if it is killed, or if they use sudo. SIGHUP spares the process with the sockets.
{end_scripts}
# Exit with status 0 on a requested stop. By default a server exits with 1, which systemd reports as a failure.
Environment=PYCONSUL_CLEAN_STOP=1
Restart=on-failure
RestartSec=5
# Do not restart an agent that was removed from its cluster, or is a clone.
RestartPreventExitStatus=78
TimeoutStopSec=20
LimitNOFILE=65536
# Allow the agent to serve DNS on port 53.
AmbientCapabilities=CAP_NET_BIND_SERVICE
# Sandboxing is disabled, because script checks and watch handlers would inherit its restricted view of the host.

[Install]
WantedBy=multi-user.target
{alias}"""
_ALIAS_TEXT = f"# Units with After={ALIAS} stop before the agent too.\n{ALIAS_LINE}\n"
_ENROLLMENT_ASSERTION = (
    "# Do not start if the enrollment file is missing, because the agent would run without TLS or ACLs.\n"
    "AssertPathExists={}\n"
)
_FIRST_START_TEMPLATE = "[Unit]\nAssertPathExists=\n\n[Service]\nExecStart=\nExecStart={}\nTimeoutStartSec=infinity\n"
_DOCKER_GROUP_TEMPLATE = "# Allow the agent to access the Docker socket.\nSupplementaryGroups={}\n"


@dataclass(frozen=True)
class Unit:
    """The parts of the unit that differ between machines."""

    program: tuple[str, ...]
    flags: tuple[str, ...]
    identity_file: str = ""
    """If set, the agent starts only while this file exists."""
    docker_group: str = ""
    before: tuple[str, ...] = field(default=APPLICATIONS, compare=False)
    has_alias: bool = field(default=True, compare=False)
    """This and `before` follow from the machine's other units (`unit_order`), so they are never parsed."""

    @property
    def command(self) -> list[str]:
        """The agent's command line."""
        return [*self.program, "agent", *self.flags]

    def text(self) -> str:
        """Return the contents of the unit file."""
        return GENERATED_MARKER + _UNIT_TEMPLATE.format(
            command=quote_command(self.command),
            end_scripts=END_SCRIPTS_SETTING,
            before=" ".join(self.before),
            alias=_ALIAS_TEXT if self.has_alias else "",
            assertion=_ENROLLMENT_ASSERTION.format(self.identity_file) if self.identity_file else "",
            group=_DOCKER_GROUP_TEMPLATE.format(self.docker_group) if self.docker_group else "",
        )


def parse_unit(text: str) -> Unit:
    """Parse a unit file written by `install` in this or an earlier release. Raises Failure."""

    def value(prefix: str) -> str:
        return next((line.removeprefix(prefix) for line in text.splitlines() if line.startswith(prefix)), "")

    argv = _split_command(value("ExecStart="))
    if "agent" not in argv[1:]:
        raise Failure(
            f"Error: ExecStart in {UNIT_FILE} does not start an agent: run `pyconsul install` with your flags again"
        )
    position = argv.index("agent", 1)
    return Unit(
        program=tuple(argv[:position]),
        flags=tuple(argv[position + 1 :]),
        identity_file=value("AssertPathExists="),
        docker_group=value("SupplementaryGroups="),
    )


def installed_text() -> str:
    """Return the text of the installed unit, or "" if there is none. Raises Failure if `install` did not write it."""
    if not SYSTEMD_RUN_DIR.is_dir():
        return ""
    text = UNIT_FILE.read_text(errors="replace") if UNIT_FILE.exists() else ""
    unit_path = str(UNIT_FILE) if os.path.lexists(UNIT_FILE) else state().file
    if unit_path and os.path.lexists(unit_path) and not text.startswith(GENERATED_MARKER):
        raise Failure(
            f"Error: {unit_path} was not written by install: stop the service, move that file away, and try again"
        )
    return text


def installed_unit() -> Unit | None:
    """Return the unit that `install` wrote, if there is one. Raises Failure for any other unit."""
    text = installed_text()
    return parse_unit(text) if text else None


def managed_unit(command: Path) -> Unit | None:
    """Like `installed_unit`, but None for an operator's unit that runs `command`, whose link an upgrade can move."""
    text = UNIT_FILE.read_text(errors="replace") if UNIT_FILE.exists() else ""
    is_operators = not text.startswith(GENERATED_MARKER) and f"\nExecStart={command} " in text
    return None if is_operators else installed_unit()


def require_current_layout() -> None:
    """Raise Failure on a machine that is still as 0.12.0's switch from Consul has left it."""
    if CONSUL_DROP_IN.exists():
        raise Failure(
            "Error: nothing was changed, because this machine still has the layout of 0.12.0's switch from Consul "
            f"({CONSUL_DROP_IN}): with pyconsul 0.13.0 installed, run `sudo pyconsul install -from-consul` first"
        )


def first_start_text(command: Sequence[str]) -> str:
    """Return the drop-in for the start that enrolls the machine, which may wait a long time for a server."""
    return _FIRST_START_TEMPLATE.format(quote_command(command))


def quote_command(command: Sequence[str]) -> str:
    """Quote a command line for systemd.service(5). `$` is not expanded in the program's path, so it is not escaped."""
    program, *arguments = command
    return " ".join(map(_quote_argument, [program, *(argument.replace("$", "$$") for argument in arguments)]))


def _quote_argument(word: str) -> str:
    if re.fullmatch(r"[\w/=:,.@+-]+", word, re.ASCII):
        return word
    escaped_word = re.sub(
        rb'[^ -~]|["\\]', lambda match: b"\\x%02x" % match[0][0], word.encode("utf-8", "surrogateescape")
    )
    return '"{}"'.format(escaped_word.decode().replace("\\x22", '\\"').replace("%", "%%"))


def _split_command(line: str) -> list[str]:
    """Split a command line that was quoted by `quote_command` back into words."""
    argv = []
    for word in re.findall(r'"(?:[^"\\]|\\.)*"|\S+', line):
        if word.startswith('"'):
            escaped_word = word[1:-1].replace("%%", "%").replace('\\"', '"').encode()
            raw = re.sub(rb"\\x([0-9a-f]{2})", lambda match: bytes([int(match[1], 16)]), escaped_word)
            argv.append(raw.decode("utf-8", "surrogateescape"))
        else:
            argv.append(word)
    return [*argv[:1], *(word.replace("$$", "$") for word in argv[1:])]


def run_program(*command: str) -> str:
    """Run a system program and return its output. Raises Failure with its error output."""
    try:
        # Use a separate session, so that a signal to our process group cannot interrupt a rollback.
        result = subprocess.run(  # noqa: S603 - the arguments are built by this program
            command, input="", capture_output=True, errors="replace", start_new_session=True
        )
    except FileNotFoundError:
        raise Failure(f"Error: {command[0]} is not in PATH: install it, or add its directory to PATH") from None
    if result.returncode:
        raise Failure(f"Error: `{' '.join(command)}` failed: {one_line(result.stderr.strip())}")
    return result.stdout


@dataclass(frozen=True)
class State:
    """The unit's state as reported by systemd. `invocation` identifies its latest start."""

    file: str
    is_running: bool
    is_wanted: bool
    """True if the unit is running, starting or waiting to restart."""
    pid: int
    """The agent's process ID, or 0 if it is not running."""
    has_ended: bool
    invocation: str


def show_units(names: Sequence[str], properties: str) -> list[dict[str, str]]:
    """Return the comma-separated properties of each unit. Raises Failure."""
    output = run_program("systemctl", "show", f"--property={properties}", *names)
    blocks = output.strip().split("\n\n")
    return [dict(line.partition("=")[::2] for line in block.splitlines()) for block in blocks]


def state(unit: str = UNIT) -> State:
    """Return the unit's current state. Raises Failure."""
    (properties,) = show_units([unit], "FragmentPath,ActiveState,SubState,Job,MainPID,InvocationID")
    is_wanted = properties["ActiveState"] not in ("inactive", "failed") or bool(properties.get("Job"))
    return State(
        file=properties["FragmentPath"],
        is_running=properties["ActiveState"] in ("active", "reloading"),
        is_wanted=is_wanted,
        pid=int(properties["MainPID"]),
        has_ended=not is_wanted or properties["SubState"].startswith("auto-restart"),
        invocation=properties["InvocationID"],
    )


def unit_property(name: str) -> str:
    """Return the effective value of a unit property, with drop-ins applied. Raises Failure."""
    return run_program("systemctl", "show", "--value", f"--property={name}", UNIT).strip()


def restart() -> None:
    """Start or restart the service without making the agent leave its cluster. Raises Failure.

    The signal is sent here too, because systemd before 244 lacks `RestartKillSignal`.
    """
    _signal_restart()
    run_program("systemctl", "restart", "--no-block", UNIT)


def stop_for_restart() -> None:
    """Stop a running agent without making it leave its cluster, and wait for its exit. Raises Failure."""
    pid = _signal_restart()
    deadline = time.monotonic() + STOP_TIMEOUT_S
    while pid and state().pid == pid:
        if time.monotonic() >= deadline:
            run_program("systemctl", "stop", UNIT)
            return
        time.sleep(STOP_POLL_S)


def _signal_restart() -> int:
    if pid := state().pid:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGUSR2)
    return pid


def last_error_line(invocation: str) -> str:
    """Return the log line that explains a failed start.

    Falls back to the last error or warning, or "". Raises Failure.
    """
    lines = _read_log(invocation, LOG_LINES_MAX, "_SYSTEMD_INVOCATION_ID")
    for pattern in ERROR_LINE_PATTERNS:
        if matching_lines := [line for line in lines if re.search(pattern, line)]:
            return matching_lines[-1].removeprefix("==> ")
    return ""


def failure_cause(invocation: str) -> str:
    """Return why a start has ended: the agent's error, or else the last lines of the hooks and of systemd, or "".

    Raises Failure.
    """
    if line := last_error_line(invocation):
        return line
    return "\n  ".join(_read_log(invocation, CAUSE_LINES_MAX, "_SYSTEMD_INVOCATION_ID", "INVOCATION_ID"))


def _read_log(invocation: str, lines_max: int, *fields: str) -> list[str]:
    """Return the last lines in which one of these fields names the invocation."""
    if not invocation:
        return []
    run_program("journalctl", "--sync")
    matches = " + ".join(f"{field}={invocation}" for field in fields).split()
    return run_program("journalctl", "--quiet", "--all", "--output=cat", f"--lines={lines_max}", *matches).splitlines()
