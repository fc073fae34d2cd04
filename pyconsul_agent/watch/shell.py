"""How a command string becomes a program's arguments. `lock` uses this without the rest of the package."""

from __future__ import annotations

from collections.abc import Mapping

SHELL = "/bin/sh"


def shell_arguments(text: str, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the arguments that run a command string in the user's shell."""
    return (environ.get("SHELL") or SHELL, "-c", text)
