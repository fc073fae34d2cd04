"""Finds flags in an agent's arguments. It does not validate them, because the agent reports mistakes itself."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise


def has_flag(arguments: Sequence[str], name: str) -> bool:
    """Return whether a flag is present, in any spelling."""
    return bool(flag_values(arguments, name))


def flag_values(arguments: Sequence[str], name: str) -> list[str]:
    """Return all values given for a flag, in order."""
    values = []
    for argument, next_argument in pairwise([*arguments, ""]):
        flag, equals_sign, value = argument.partition("=")
        if flag.startswith("-") and flag.lstrip("-") == name:
            values.append(value if equals_sign else next_argument)
    return values
