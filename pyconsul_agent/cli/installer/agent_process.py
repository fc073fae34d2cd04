"""Finds the agents that systemd's units run on this machine, Consul's or ours.

This module needs only the standard library, so that `scripts/install` can use it from a bare checkout.
"""

from __future__ import annotations

import os
import re
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

PROC = Path("/proc")
CAP_NET_BIND_SERVICE = 1 << 10
_UNIT_PATTERN = r"(?m)^\d+:(?:name=systemd)?:.*?/([^/\n]+\.service)(?:/.*)?$"
"""The control group of a system service, in either version of the hierarchy."""


@dataclass(frozen=True, kw_only=True)
class AgentProcess:
    """How an agent was started."""

    pid: int
    unit: str
    is_ours: bool
    program: str
    """The path by which it was started. Its last part may be a link, which an installer may point elsewhere."""
    flags: tuple[str, ...]
    environ: dict[str, str]
    working_dir: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    has_file_capability: bool
    """Whether it owes the right to use ports below 1024 to `setcap`, which has no effect on a script."""

    @property
    def root(self) -> Path:
        """The root directory, with the mounts that the agent sees."""
        return PROC / str(self.pid) / "root"


def find_all() -> list[AgentProcess]:
    """Return the running agents, without those of containers. It needs root."""
    agents = []
    for process in PROC.glob("[0-9]*"):
        with suppress(OSError):  # it has exited
            if agent := _read(process):
                agents.append(agent)
    return sorted(agents, key=lambda agent: agent.pid)


def find_in(unit: str) -> AgentProcess | None:
    """Return the agent that a unit runs now."""
    return next((agent for agent in find_all() if agent.unit == unit), None)


def is_running(pid: int) -> bool:
    """Return whether a process exists, other than as a zombie."""
    try:
        return bool((PROC / str(pid) / "cmdline").read_bytes())
    except OSError:
        return False


def real_parent(path: str) -> str:
    """Resolve the links in a path's directory, as from /bin to /usr/bin."""
    return os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))


def unit_of(process: Path) -> str:
    """Return the service that contains the process with this directory in /proc, or "". Raises OSError."""
    match = re.search(_UNIT_PATTERN, (process / "cgroup").read_text())
    return match[1] if match else ""


def read_status(process: Path) -> dict[str, str]:
    """Return the fields of a process's `status` file. Raises OSError."""
    return dict(line.split(":", 1) for line in (process / "status").read_text(errors="replace").splitlines())


def _read(process: Path) -> AgentProcess | None:
    words = os.fsdecode((process / "cmdline").read_bytes()).split("\0")[:-1]
    if "agent" not in words[1:5]:
        return None
    position = words.index("agent", 1)
    program = words[position - 1]
    executable = os.readlink(process / "exe").removesuffix(" (deleted)")
    is_ours = os.path.basename(executable).startswith("python")
    # A wrapper can have the same arguments as the agent, but it is another executable.
    names = (program,) if is_ours else (program, executable)
    if not all("consul" in os.path.basename(name) for name in names) or (position > 1 and not is_ours):
        return None
    unit = unit_of(process)
    if not unit or unit.startswith("user@") or os.readlink(process / "ns/pid") != os.readlink(PROC / "self/ns/pid"):
        return None
    variables = os.fsdecode((process / "environ").read_bytes()).split("\0")[:-1]
    environ = dict(variable.partition("=")[::2] for variable in variables)
    working_dir = os.readlink(process / "cwd")
    path = os.path.join(working_dir, program) if "/" in program else shutil.which(program, path=environ.get("PATH"))
    status = read_status(process)
    uid = int(status["Uid"].split()[0])
    file_capabilities = int(status["CapEff"], 16) & ~int(status["CapAmb"], 16) if uid else 0
    return AgentProcess(
        pid=int(process.name),
        unit=unit,
        is_ours=is_ours,
        program=real_parent(path or executable),
        flags=tuple(words[position + 1 :]),
        environ=environ,
        working_dir=working_dir,
        uid=uid,
        gid=int(status["Gid"].split()[0]),
        groups=tuple(map(int, status["Groups"].split())),
        has_file_capability=bool(file_capabilities & CAP_NET_BIND_SERVICE),
    )
