"""Translates legacy ACL rules from before Consul 1.4 to the current syntax.

Legacy rules always matched by prefix, so `key` becomes `key_prefix`. The output is formatted as in Consul: each block
starts on a new line, with two-space indentation and a blank line between blocks. Comments are preserved.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import pairwise

from pyconsul_agent.acl.rules import CHARACTERS_MAX, NAMED_RESOURCES, json_to_hcl_items
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.wire.go.gotypes import quote
from pyconsul_agent.wire.go.hcl import Block, Item, parse

_HCL_TOKEN_PATTERN = patterns.pattern(
    r"""(?P<comment>\#[^\n]*|//[^\n]*|/\*.*?\*/)
      | (?P<other><<-?(\w+)[ \t]*\r?\n.*?^[ \t]*\3[ \t]*$ | "(?:\$\{[^}]*\}|\\.|[^"\\])*" | [^\s{}\[\]=,"\#/]+ | [^\s])
    """,
    re.VERBOSE | re.DOTALL | re.MULTILINE,
)


class _Statement(Record, eq=False):
    """A comment, assignment or block, with its source lines. `head` is the text before the `=` or opening brace."""

    first: int
    last: int
    head: str
    assigned: str = ""
    body: Sequence[_Statement] | None = None
    after: str = ""
    """The trailing comment, if any."""


def translate(text: str) -> str:
    """Return the rules with each named resource kind replaced by its `_prefix` variant. Raises DecodeError."""
    if len(text) > CHARACTERS_MAX:
        raise DecodeError(f"the rules are {len(text)} characters long, but the limit is {CHARACTERS_MAX}")
    text = text.removeprefix("\ufeff")
    if text.lstrip().startswith("{"):
        text = "\n".join(map(_format_hcl, json_to_hcl_items(text)))
    parse(text)
    lines = _parse_block(_tokens(text))
    return _format_lines([_rename_rule(line) for line in lines], "")


def _rename_rule(line: _Statement) -> _Statement:
    kind, space, names = line.head.partition(" ")
    if kind.strip('"').lower() not in NAMED_RESOURCES or (line.body is None and not line.assigned):
        return line
    kind = kind[:-1] + '_prefix"' if kind.endswith('"') else f"{kind}_prefix"
    return _Statement(line.first, line.last, kind + space + names, line.assigned, line.body, line.after)


def _format_hcl(item: Item) -> str:
    """Format an item from a JSON policy as HCL."""
    head = " ".join([item.keys[0], *map(quote, item.keys[1:])])
    if isinstance(item.value, Block):
        return f"{head} {{\n" + "\n".join(map(_format_hcl, item.value.items)) + "\n}"
    return f"{head} = {quote(str(item.value))}"


# --- reading ----------------------------------------------------------------------------------------------------


def _tokens(text: str) -> Iterator[tuple[str, str, int, int]]:
    """Yield the kind, text, first line and last line of each lexical token."""
    line = 0
    offset = 0
    for match in _HCL_TOKEN_PATTERN.finditer(text):
        line += text.count("\n", offset, match.start())
        last_line = line + match.group().count("\n")
        yield str(match.lastgroup), match.group().rstrip("\r"), line, last_line
        line = last_line
        offset = match.end()


def _parse_block(tokens: Iterator[tuple[str, str, int, int]]) -> list[_Statement]:
    """Parse the contents of a block, consuming its closing brace."""
    statements: list[_Statement] = []
    head: list[str] = []
    first_line = 0
    for kind, text, start_line, end_line in tokens:
        if kind == "comment":
            if statements and not head and statements[-1].last == start_line and not statements[-1].after:
                statements[-1] = replace(statements[-1], after=text)
            else:
                statements.append(_Statement(start_line, end_line, text))
        elif text == "}":
            break
        elif text == "{":
            body = _parse_block(tokens)
            statements.append(
                _Statement(first_line, max([end_line, *(line.last for line in body)]), " ".join(head), body=body)
            )
            head = []
        elif head[-1:] == ["="]:
            value, last_line = _parse_value(text, end_line, tokens)
            statements.append(_Statement(first_line, last_line, " ".join(head[:-1]), value))
            head = []
        elif text != ",":
            first_line = first_line if head else start_line
            head.append(text)
    return statements


def _parse_value(opener: str, last_line: int, tokens: Iterator[tuple[str, str, int, int]]) -> tuple[str, int]:
    """Parse an assigned value, which is a single token or a list, and return it with its last line number."""
    parts = opener
    depth = int(opener == "[")
    while depth:
        kind, text, _, last_line = next(tokens)
        if kind != "comment":
            depth += (text in "[{") - (text in "]}")
            parts += f"{text} " if text == "," else text
    return parts, last_line


# --- writing ----------------------------------------------------------------------------------------------------


def _format_lines(lines: Sequence[_Statement], indent: str) -> str:
    text = ""
    width = 0
    for index, line in enumerate(lines):
        if index:
            text += "\n" if _belong_together(lines[index - 1], line, bool(indent)) else "\n\n"
        if not index or not _belong_together(lines[index - 1], line, bool(indent)):
            width = _alignment_width(lines[index:], bool(indent))
        text += indent
        if line.body is not None:
            body_text = _format_lines(line.body, f"{indent}  ")
            text += f"{line.head} {{\n{body_text}\n{indent}}}" if body_text else f"{line.head} {{}}"
        elif line.assigned:
            text += f"{line.head.ljust(width)} = {line.assigned}"
        else:
            text += line.head
        text += f" {line.after}" if line.after else ""
    return text


def _belong_together(statement: _Statement, other: _Statement, in_block: bool) -> bool:
    """Return whether to omit the blank line between two items.

    This applies to a comment and the item directly below it, and to adjacent assignments in a block.
    """
    if other.first != statement.last + 1:
        return False
    is_comment = statement.body is None and not statement.assigned
    return is_comment or (in_block and bool(statement.assigned) and bool(other.assigned))


def _alignment_width(lines: Sequence[_Statement], in_block: bool) -> int:
    """Return the width of the longest name in a run of adjacent assignments."""
    width = len(lines[0].head) if lines[0].assigned else 0
    for line, next_line in pairwise(lines):
        if not _belong_together(line, next_line, in_block):
            break
        width = max(width, len(next_line.head) if next_line.assigned else 0)
    return width
