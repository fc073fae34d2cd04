"""The exception that ends a command with a text, and the ways to raise it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from pyconsul_agent.errors import reason_of


class Failure(Exception):
    """The command ends with this text and exit code 1."""


@contextmanager
def failing(text: str, *kinds: type[Exception]) -> Iterator[None]:
    """Turns errors of these kinds into a Failure that says `text` and then the error."""
    try:
        yield
    except kinds as error:
        raise Failure(f"{text}: {error}") from None


@contextmanager
def opening(text: str = "") -> Iterator[None]:
    """Turns an OSError into a Failure that says `text` and then, in Go's words, which file could not be opened."""
    try:
        yield
    except OSError as error:
        raise Failure(f"{text}open {reason_of(error)}") from None


def at_most(arguments: Sequence[str], count: int, prefix: str = "") -> None:
    """Raises Failure for more arguments than `count`."""
    if len(arguments) > count:
        raise Failure(f"{prefix}Too many arguments (expected {count}, got {len(arguments)})")
