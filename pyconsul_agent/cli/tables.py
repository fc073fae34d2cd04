"""The two table layouts of the command line: columnize, and tab stops with padding.

See docs/reference/command-line-rules.md.
"""

from __future__ import annotations

from collections.abc import Sequence


def columnize(rows: Sequence[Sequence[str]]) -> str:
    """Format rows as lines. Each field except the last is padded to its column's width and followed by two spaces.

    As in the Go library, widths count bytes while padding counts characters.
    """
    stripped_rows = [[field.strip() for field in row] for row in rows]
    widths = [
        max(len(row[i].encode()) for row in stripped_rows if i < len(row)) for i in range(max(map(len, stripped_rows)))
    ]
    return "\n".join(
        "".join(f"{field:<{widths[i]}}  " for i, field in enumerate(row[:-1])) + row[-1] for row in stripped_rows
    )


def align_to_tab_stops(rows: Sequence[Sequence[str]], padding: int = 6) -> str:
    """Format rows as lines. Each field except the last is padded to its column's width plus `padding`."""
    widths = [max(len(row[i]) for row in rows) + padding for i in range(len(rows[0]) - 1)]
    return "\n".join("".join(f"{row[i]:<{width}}" for i, width in enumerate(widths)) + row[-1] for row in rows)
