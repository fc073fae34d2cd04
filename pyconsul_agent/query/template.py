"""Prepared query templates, where one stored query matches every name with a given prefix.

Strings in the `Service` block may contain `${...}` expressions. These support the variables `name.full`, `name.prefix`,
`name.suffix` and `agent.segment`, quoted strings, and `match(N)`, which is a capture group of the template's regular
expression. `$${` is a literal `${`. The rest of Consul's expression language (arithmetic, conditionals and indexing) is
rejected. This module does not access the store.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import fields, is_record, replace
from pyconsul_agent.structs.prepared_query import PreparedQuery
from pyconsul_agent.structs.unsupported import Unsupported
from pyconsul_agent.wire.go.regexp import BadRegexp, compile_regexp

NAME_PREFIX_MATCH = "name_prefix_match"
SHOWN_CHARACTERS_MAX = 200
"""The maximum number of characters of a string that an error quotes."""
RENDERED_CHARACTERS_MAX = 1024 * 1024
"""The limit on the total length of a rendered query's strings, since a long name may be expanded many times."""


class BadTemplate(ValueError):
    """Raised when a template cannot be compiled or rendered."""


def check(query: PreparedQuery) -> None:
    """Raise BadTemplate if `query` cannot be rendered."""
    render(query, query.name, segment="")


def render(query: PreparedQuery, name: str, *, segment: str) -> PreparedQuery:
    """Render a template for `name`, as requested by an agent in `segment`. Raises BadTemplate."""
    if query.template.type != NAME_PREFIX_MATCH:
        raise BadTemplate(f"Bad Template.Type '{query.template.type}'")
    groups = _groups(query.template.regexp, name)
    variables = {
        "name.full": name,
        "name.prefix": query.name,
        "name.suffix": name.removeprefix(query.name),
        "agent.segment": segment,
    }

    characters_left = RENDERED_CHARACTERS_MAX

    def visit(path: str, text: str) -> str:
        nonlocal characters_left
        try:
            expanded_text = _expand(text, variables, groups, characters_left)
        except BadTemplate as error:
            raise BadTemplate(f"Bad format '{text[:SHOWN_CHARACTERS_MAX]}' in Service{path}: {error}") from error
        characters_left -= len(expanded_text)
        return expanded_text

    service = _map_strings(query.service, "", visit)
    if query.template.remove_empty_tags:
        service = replace(service, tags=tuple(tag for tag in service.tags or () if tag))
    return replace(query, service=service)


def _map_strings(value: Any, path: str, visit: Callable[[str, str], str]) -> Any:
    """Return `value` with `visit` applied to every string in it, except map keys."""
    if isinstance(value, str):
        return visit(path, value)
    if isinstance(value, tuple):
        return tuple(_map_strings(item, f"{path}[{position}]", visit) for position, item in enumerate(value))
    if isinstance(value, Mapping):
        return {key: _map_strings(item, f"{path}[{key}]", visit) for key, item in value.items()}
    if is_record(value) and not isinstance(value, type):
        parts = {
            field.name: _map_strings(getattr(value, field.name), f"{path}.{field.metadata['wire']}", visit)
            for field in fields(value)
        }
        return replace(value, **parts)
    return value


# --- expressions ------------------------------------------------------------------------------------------------

_EXPRESSION_PATTERN = patterns.pattern(
    r"""\s*(?:
        (?P<variable>[A-Za-z_][\w.]*)
      | "(?P<text>[^"\\$]*)"
      | match\s*\(\s*(?P<group>-?[0-9]{1,9})\s*\)
    )\s*\}""",
    re.VERBOSE | re.ASCII,
)


def _expand(text: str, variables: Mapping[str, str], groups: tuple[str, ...], characters_max: int) -> str:
    """Evaluate the expressions in `text`. Raises BadTemplate if one is invalid or the rendered template is too long."""
    parts: list[str] = []
    offset = 0
    characters_left = characters_max - len(text)
    while (start := text.find("${", offset)) >= 0:
        if start > offset and text[start - 1] == "$":
            parts.append(text[offset : start - 1] + "${")
            offset = start + 2
            continue
        parts.append(text[offset:start])
        match = _EXPRESSION_PATTERN.match(text, start + 2)
        if match is None:
            raise BadTemplate(Unsupported.TEMPLATE.refusal())
        parts.append(_evaluate_expression(match, variables, groups))
        characters_left -= len(parts[-1])
        if characters_left < 0:
            raise BadTemplate("the rendered template is too long")
        offset = match.end()
    parts.append(text[offset:])
    return "".join(parts)


def _evaluate_expression(match: re.Match[str], variables: Mapping[str, str], groups: tuple[str, ...]) -> str:
    if (variable := match["variable"]) is not None:
        if variable not in variables:
            raise BadTemplate(f"unknown variable accessed: {variable}")
        return variables[variable]
    if (text := match["text"]) is not None:
        return text
    number = int(match["group"])
    return groups[number] if 0 <= number < len(groups) else ""


def _groups(pattern: str, name: str) -> tuple[str, ...]:
    """Return the whole match and its groups ("" for unmatched ones), or an empty tuple if there is no match."""
    if not pattern:
        return ()
    try:
        return compile_regexp(pattern, groups=True).groups(name)
    except BadRegexp as error:
        raise BadTemplate(f"Bad Regexp: {error}") from error
