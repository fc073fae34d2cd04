"""Tells the user what a command removed when it replaced a list or an object."""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.diffs import printable


def report_removed(context: Context, noun: str, before: Iterable[str] | None, after: Iterable[str] | None) -> None:
    """Name on stderr the items of `before` that `after` lacks, if there are any."""
    kept = set(after or ())
    if removed := [name for name in before or () if name not in kept]:
        context.print_error(printable(f"Removed {noun}: {', '.join(removed)}"))
