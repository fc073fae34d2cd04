"""Prints ACL objects as labeled lines, or as JSON with the same fields and field order as Consul's Go client."""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands.acl.shared import Row
lazy from pyconsul_agent.wire.go import gojson

_ZERO_VALUES = {"Datacenters": None, "Config": None, "Hash": None, "Local": False}
_TIMESTAMP_PATTERN = re.compile(r"(.+)T([\d:.]+)(?:Z|([+-]\d\d):(\d\d))")


class Layout(NamedTuple):
    """The output format of one kind of object.

    `fields` lists the JSON fields; one ending in `?` is omitted when empty. `text` receives a row and the -meta flag.
    """

    fields: str
    text: Callable[[Row, bool], str]
    separator: str = ""

    def show(self, context: Context, row: Row) -> None:
        """Print one object."""
        is_pretty = context.text("format") == "pretty"
        context.print_line(self._format_text(context, row) if is_pretty else json_text(self._json_fields(row)))

    def show_all(self, context: Context, rows: Sequence[Row]) -> None:
        """Print a list of objects."""
        if context.text("format") == "json":
            context.print_line(json_text([self._json_fields(row) for row in rows]))
        elif rows:
            context.print_line(self.separator.join(self._format_text(context, row) for row in rows))

    def _format_text(self, context: Context, row: Row) -> str:
        return self.lines(row, context.values.get("meta") is True)

    def lines(self, row: Row, meta: bool) -> str:
        """Format one object from the agent's response as text."""
        return self.text(self._json_fields(row), meta)

    def _json_fields(self, row: Row) -> Row:
        names = [name.rstrip("?") for name in self.fields.split() if not name.endswith("?") or row.get(name[:-1])]
        return {name: row.get(name, _ZERO_VALUES.get(name, "")) for name in names}


def json_text(value: object, indent_width: int = 4) -> str:
    """Return indented JSON, formatted as Go does."""
    text = gojson.indent(gojson.dump(value)).decode().rstrip("\n")
    return re.sub(r"(?m)^ +", lambda indent: " " * (len(indent[0]) // 4 * indent_width), text)


def format_labeled(pairs: Iterable[tuple[str, object]], width: int = 14, indent: str = "") -> str:
    """Format one line for each value that is not None. Values start `width` characters after the indent."""
    return "".join(
        f"{indent}{label + ':':<{width}}{str(value).lower() if isinstance(value, bool) else value}\n"
        for label, value in pairs
        if value is not None
    )


def pick_fields(row: Row, *names: str) -> list[tuple[str, object]]:
    """Return the named fields as (label, value) pairs, using the names as labels."""
    return [(name, row.get(name)) for name in names]


def metadata(row: Row, show_meta: bool) -> list[tuple[str, object]]:
    """Return the fields that -meta adds."""
    if not show_meta:
        return []
    digest = base64.b64decode(row["Hash"] or "").hex() if "Hash" in row else None
    return [("Hash", digest), ("Create Index", row["CreateIndex"]), ("Modify Index", row["ModifyIndex"])]


def time_text(timestamp: str | None) -> str | None:
    """Format a JSON timestamp as Go prints it.

    >>> time_text("2026-01-02T03:04:05.6Z"), time_text("2026-01-02T03:04:05-07:30")
    ('2026-01-02 03:04:05.6 +0000 UTC', '2026-01-02 03:04:05 -0730 -0730')
    """
    parts = _TIMESTAMP_PATTERN.fullmatch(timestamp or "")
    if parts is None:
        return timestamp
    day, clock, hours, minutes = parts.groups()
    return f"{day} {clock} {hours}{minutes} {hours}{minutes}" if hours else f"{day} {clock} +0000 UTC"
