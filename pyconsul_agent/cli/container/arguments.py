"""Finds flags in an agent's arguments. It does not validate them, because the agent reports mistakes itself."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise


def has_flag(arguments: Sequence[str], name: str) -> bool:
    """Return whether a flag is present, in any spelling."""
    return bool(flag_values(arguments, name))


def flag_values(arguments: Sequence[str], name: str) -> list[str]:
    """Return all values given for a flag, in order."""
    return [value for flag, value in flags_with_values(arguments) if flag == name]


def flags_with_values(arguments: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each flag's name, and the value that it has if it takes one."""
    for argument, next_argument in pairwise([*arguments, ""]):
        flag, equals_sign, value = argument.partition("=")
        if flag.startswith("-"):
            yield flag.lstrip("-"), value if equals_sign else next_argument
