"""Compiles the functions that codecs generate for a struct, with one statement for each field."""

from __future__ import annotations

import linecache
from collections.abc import Callable, Sequence
from typing import Any


def compile_function(title: str, lines: Sequence[str], names: dict[str, Any]) -> Callable[[Any], Any]:
    """Compile `lines` into a function of `value` with the globals `names`. Tracebacks show its source under `title`."""
    source = "\n    ".join(["def function(value):", *lines]) + "\n"
    file = f"generated:{title}"
    linecache.cache[file] = len(source), None, source.splitlines(keepends=True), file
    exec(compile(source, file, "exec"), names)  # noqa: S102 - contains no user input
    function: Callable[[Any], Any] = names["function"]
    return function
