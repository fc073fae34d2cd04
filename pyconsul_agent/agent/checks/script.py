"""Script checks, which run a command and map its exit code to a status."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.agent.checks.programs import SURVIVOR_NOTE, CheckPrograms
from pyconsul_agent.agent.checks.runners import CheckDependencies, Probe, Result
from pyconsul_agent.agent.checks.status import CRITICAL, OUTPUT_BYTES_MAX, script_status, with_capture_note
from pyconsul_agent.env.base import Process
from pyconsul_agent.errors import os_reason
from pyconsul_agent.structs.base import duration, seconds
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.wire.go.gotypes import format_duration

SCRIPT_TIMEOUT_S = 30.0


def probe(check: CheckType, dependencies: CheckDependencies, output_bytes_max: int) -> Probe:
    """Create the probe for a `script` check."""
    return script_probe(check, dependencies.process, dependencies.programs, output_bytes_max=output_bytes_max)


def script_probe(
    check: CheckType, process: Process, programs: CheckPrograms, *, output_bytes_max: int = OUTPUT_BYTES_MAX
) -> Probe:
    """Create a probe that runs the check's command and maps its exit code to a status."""
    return command_probe(check, check.script_args or (), process, programs, output_bytes_max=output_bytes_max)


def command_probe(
    check: CheckType, arguments: Sequence[str], process: Process, programs: CheckPrograms, *, output_bytes_max: int
) -> Probe:
    """Create a probe that runs `arguments` with the same rules as `script_probe`."""
    timeout_s = seconds(check.timeout) or SCRIPT_TIMEOUT_S

    async def probe() -> Result:
        try:
            result = await programs.run(
                process, check.check_id, arguments, timeout_s=timeout_s, output_bytes_max=output_bytes_max
            )
        except (OSError, ValueError) as error:  # ValueError: a NUL in an argument
            reason = os_reason(error) if isinstance(error, OSError) else str(error).lower()
            return Result(CRITICAL, f"fork/exec {arguments[0]}: {reason}", at_once=True)
        output = result.output.decode("utf-8", "replace")
        if result.timed_out:
            text = f"Timed out ({format_duration(duration(timeout_s))}) running check"
            if result.has_survivors:
                text = f"{text}\n\n{SURVIVOR_NOTE}"
            return Result(CRITICAL, f"{text}\n\n{output}" if output else text, at_once=True)
        if result.truncated:
            output = with_capture_note(result.output, result.output_total, output_bytes_max)
        return Result(script_status(result.exit_code), output)

    return probe
