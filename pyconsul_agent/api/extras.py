"""Imports of optional dependencies, which may be missing."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

DEPENDENCIES = (
    "aiohttp",
    "cryptography",
    "dnslib",
    "h2",
    "httptools",
    "msgpack",
    "msgspec",
    "re2",
    "sortedcontainers",
    "structlog",
)
"""The modules that a plain installation brings, and that the code cannot do without."""


@contextmanager
def dependencies(feature: str) -> Iterator[None]:
    """Around imports of what needs more than the blocking client: the error explains an installation without them."""
    try:
        yield
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(lack_of(feature, error), name=error.name) from None


def lack_of(feature: str, error: ModuleNotFoundError) -> str:
    """What to do about a missing dependency. Raises `error` if it is about another module."""
    if error.name not in DEPENDENCIES:
        raise error
    return (
        f"{feature} needs {error.name}, which is not installed: install pyconsul-agent without --no-deps. "
        "Only the blocking client, pyconsul_agent.sync.Consul, works without dependencies"
    )


@contextmanager
def extra(name: str, module: str) -> Iterator[None]:
    """Around imports of `module`: if it is missing, the error names the extra that installs it."""
    try:
        yield
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != module:
            raise
        text = f"{module} is not installed: pip install 'pyconsul-agent[{name}]'"
        raise ModuleNotFoundError(text, name=module) from None
