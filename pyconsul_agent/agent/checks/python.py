"""Health checks implemented as Python functions."""

from __future__ import annotations

from pyconsul_agent.agent.checks.programs import CheckPrograms
from pyconsul_agent.agent.checks.runners import CheckDependencies, Probe
from pyconsul_agent.agent.checks.script import command_probe
from pyconsul_agent.agent.checks.status import OUTPUT_BYTES_MAX
from pyconsul_agent.env import package_files
from pyconsul_agent.env.base import Process
from pyconsul_agent.structs.checks import CheckType


def probe(check: CheckType, dependencies: CheckDependencies, output_bytes_max: int) -> Probe:
    """Create the probe for a `python` check."""
    return python_probe(check, dependencies.process, dependencies.programs, output_bytes_max=output_bytes_max)


def python_probe(
    check: CheckType, process: Process, programs: CheckPrograms, *, output_bytes_max: int = OUTPUT_BYTES_MAX
) -> Probe:
    """Create a probe that calls a function in a separate process (`python_worker`), with the rules, limits and messages
    of script checks.
    """
    arguments = (*package_files.program_command(package_files.PYTHON_WORKER), check.python)
    return command_probe(check, arguments, process, programs, output_bytes_max=output_bytes_max)
