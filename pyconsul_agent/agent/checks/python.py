"""Checks that are Python functions."""

from __future__ import annotations

from pyconsul_agent.agent.checks.runners import Probe, Tools
from pyconsul_agent.agent.checks.script import command_probe
from pyconsul_agent.agent.checks.status import OUTPUT_BYTES_MAX
from pyconsul_agent.env import package_files
from pyconsul_agent.env.base import Process
from pyconsul_agent.structs.checks import CheckType


def probe(check: CheckType, tools: Tools, output_bytes_max: int) -> Probe:
    """Of the kind `python`."""
    return python_probe(check, tools.process, output_bytes_max=output_bytes_max)


def python_probe(check: CheckType, process: Process, *, output_bytes_max: int = OUTPUT_BYTES_MAX) -> Probe:
    """Call a function in a process of its own (`python_worker`), under the rules, limits and texts of scripts."""
    arguments = (*package_files.command(package_files.PYTHON_WORKER), check.python)
    return command_probe(check, arguments, process, output_bytes_max=output_bytes_max)
