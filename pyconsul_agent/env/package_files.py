"""The files of this package that a running agent reads, kept in memory in case the package is replaced on disk."""

from __future__ import annotations

import sys
from functools import cache
from pathlib import Path

PACKAGE = Path(__file__).parents[1]
UI = "interfaces/http/ui"
PYTHON_WORKER = "agent/checks/python_worker.py"
AWS_LOOKUP = "env/aws_lookup.py"
PROGRAMS = (PYTHON_WORKER, AWS_LOOKUP)
"""Files that the agent runs as child processes, and never imports."""


@cache
def text(name: str) -> str:
    """Return the content of a file, by its path in the package. Only constants may name one. Raises OSError."""
    return (PACKAGE / name).read_text("utf-8")


def command(program: str) -> list[str]:
    """Return the command that runs one of `PROGRAMS` from memory.

    With `-P`, modules come from PYTHONPATH and the installation, never from the agent's working directory.
    """
    return [sys.executable, "-P", "-c", text(program)]


def needed_by_agents() -> list[str]:
    """Return the names of all files that an agent may pass to `text`."""
    ui = [path.relative_to(PACKAGE).as_posix() for path in (PACKAGE / UI).rglob("*") if path.is_file()]
    return [*PROGRAMS, *ui]
