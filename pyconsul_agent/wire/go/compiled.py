"""Compiles the functions that codecs generate for a struct, with one statement for each field."""

from __future__ import annotations

import linecache
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from itertools import takewhile
from typing import Any, get_type_hints


class FunctionsByType(dict[type, Callable[[Any], Any]]):
    """A codec's function for each type, which `choose_function` provides at first use.

    A lookup makes no Python call.
    """

    def __init__(self, choose_function: Callable[[Any], Callable[[Any], Any]]) -> None:
        self._choose_function = choose_function

    def __missing__(self, kind: type) -> Callable[[Any], Any]:
        self[kind] = self._choose_function(kind)
        return self[kind]


@cache
def field_types(struct_type: Any) -> Mapping[str, Any]:
    """Return the types of a struct's fields. Evaluating them is slow, so the codecs share the result."""
    return get_type_hints(struct_type)


def dict_source_lines(members: Sequence[tuple[str, str, str]]) -> list[str]:
    """Return the statements that build the dict `result` from (key, expression, condition or ""), in that order."""
    literal_members = list(takewhile(lambda member: not member[2], members))  # a literal is faster than assignments
    lines = ["result = {" + ", ".join(f"{key!r}: {item}" for key, item, _ in literal_members) + "}"]
    for key, item, condition in members[len(literal_members) :]:
        lines.append(f"if {condition}: result[{key!r}] = {item}" if condition else f"result[{key!r}] = {item}")
    return lines


def compile_function(source_name: str, lines: Sequence[str], names: dict[str, Any]) -> Callable[[Any], Any]:
    """Compile `lines` into a function of `value` with the globals `names`. Tracebacks call it `source_name`."""
    source = "\n    ".join(["def function(value):", *lines]) + "\n"
    file = f"generated:{source_name}"
    linecache.cache[file] = len(source), None, source.splitlines(keepends=True), file
    exec(compile(source, file, "exec"), names)  # noqa: S102 - contains no user input
    function: Callable[[Any], Any] = names["function"]
    return function
