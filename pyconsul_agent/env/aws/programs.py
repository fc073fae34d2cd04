"""Runs the programs that use botocore, in a child process, which returns that library's memory when it exits."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul_agent.env.base import Process
from pyconsul_agent.errors import NetError, os_reason


async def run_program(
    process: Process,
    command: Sequence[str],
    request: object,
    *,
    environ: Mapping[str, str],
    timeout_s: float,
    output_bytes_max: int,
) -> Any:
    """Return a program's JSON result. The request goes to its stdin, which other users cannot read. Raises NetError."""
    try:
        result = await process.run(
            command,
            timeout_s=timeout_s,
            output_bytes_max=output_bytes_max,
            environment=dict(environ),
            stdin=json.dumps(request).encode(),
        )
    except OSError as error:
        raise NetError(f"cannot start {sys.executable}: {os_reason(error)}") from None
    if result.timed_out:
        raise NetError(f"the request did not finish within {timeout_s:.0f}s: check the network and the endpoint")
    last_line = result.output.decode(errors="replace").strip().rpartition("\n")[2]  # warnings may precede the result
    if result.exit_code != 0:
        raise NetError(last_line or f"the child process exited with code {result.exit_code}")
    try:
        return json.loads(last_line)
    except ValueError:
        raise NetError("the child process printed no result: reinstall the 'aws' extra") from None
