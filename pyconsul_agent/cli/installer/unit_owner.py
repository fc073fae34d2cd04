"""Tells Consul's own unit from one that merely contains it, such as that of supervisord, cron or cloud-init.

The switch kills a unit's main process, and starts the unit again. That must end nothing but Consul, and start it again.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.installer import agent_process, consul_unit
from pyconsul_agent.cli.installer.agent_process import AgentProcess

BOOT_SCRIPT_UNIT = "rc-local.service"
SCRIPT_BYTES_MAX = 1 << 20
HARMLESS_PROGRAMS = frozenset({"sleep", "tail"})
"""What a wrapper waits or shows the log with. A second copy does no harm."""


class _Process(NamedTuple):
    name: str
    parent: int
    input: str
    outputs: set[str]


def require_own_unit(consul: AgentProcess) -> None:
    """Raise Failure unless the unit of an agent that is not its main process exists for that agent."""
    unit = consul.unit
    properties = consul_unit.show(unit, "Description,ExecStart,KillMode,WorkingDirectory")
    is_named = "consul" in f"{unit} {properties['Description']} {properties['ExecStart']}".lower()
    if not is_named and (unit == BOOT_SCRIPT_UNIT or not _has_script_for_consul(properties)):
        raise Failure(
            f"Consul runs inside {unit}, which exists for something else, and the switch would kill that. Give Consul "
            'a unit of its own: see "Without a unit of its own" in the manual\'s page "Moving from Consul". If this '
            "unit does nothing else, name Consul in its Description"
        )
    # A unit for Consul may have helpers, if systemd ends them with it. Otherwise the next start would add a second one.
    if is_named and properties["KillMode"] not in ("process", "none"):
        return
    if names := _other_programs(_read_processes(unit), consul.pid, is_named=is_named):
        raise Failure(
            f"{unit} also runs {', '.join(names)}, which the switch would disturb. Give Consul a unit of its own. If "
            "these are its helpers, name Consul in the unit's Description, and set KillMode=control-group"
        )


def _has_script_for_consul(properties: dict[str, str]) -> bool:
    directory = properties["WorkingDirectory"].removeprefix("!")  # systemd marks one that may be missing
    paths = (os.path.join("/", directory, word) for word in re.findall(r"[^\s=]+", properties["ExecStart"]))
    for path in filter(os.path.isfile, paths):
        with open(path, "rb") as file:
            text = file.read(SCRIPT_BYTES_MAX)
        if b"\0" not in text and b"consul" in text.lower():
            return True
    return False


def _other_programs(processes: dict[int, _Process], agent_pid: int, *, is_named: bool) -> list[str]:
    """Return the unit's programs that have not started the agent, were not started by it, and do not read its log.

    A unit that `is_named` for Consul may also have harmless programs, and daemons. Those have no parent in the unit,
    such as a proxy that a watch handler has started.
    """
    own_pids = {agent_pid}
    while related_pids := {
        pid
        for pid, process in processes.items()
        for own_pid in own_pids & processes.keys()
        if pid not in own_pids and (process.parent == own_pid or process.input in processes[own_pid].outputs)
    }:
        own_pids |= related_pids
    starters = set(_lineage(processes, agent_pid))
    names = {
        process.name
        for pid, process in processes.items()
        if pid not in own_pids | starters and (not is_named or starters.intersection(_lineage(processes, pid)))
    }
    return sorted(names - HARMLESS_PROGRAMS if is_named else names)


def _lineage(processes: dict[int, _Process], pid: int) -> Iterator[int]:
    """Yield a process and its ancestors in the unit."""
    while pid in processes:
        yield pid
        pid = processes[pid].parent


def _read_processes(unit: str) -> dict[int, _Process]:
    processes = {}
    for folder in agent_process.PROC.glob("[0-9]*"):
        with suppress(OSError):  # it has exited
            if agent_process.unit_of(folder) == unit and agent_process.is_running(int(folder.name)):
                status = agent_process.read_status(folder)
                stdin, *outputs = (_stream(folder, number) for number in range(3))
                pipes = {output for output in outputs if output.startswith("pipe:")}
                processes[int(folder.name)] = _Process(status["Name"].strip(), int(status["PPid"]), stdin, pipes)
    return processes


def _stream(folder: Path, number: int) -> str:
    link = folder / f"fd/{number}"
    return os.readlink(link) if link.is_symlink() else ""
