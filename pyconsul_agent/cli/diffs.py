"""Formats KV values for a terminal: as a one-line preview, or as a diff."""

from __future__ import annotations

from collections.abc import Iterator
lazy import difflib

PREVIEW_CHARACTERS = 60
DIFF_LINES_MAX = 5000
"""The maximum number of lines to diff. Diffing takes quadratic time, so longer values show only their sizes."""


def printable(text: str) -> str:
    """Return the text with terminal control characters escaped."""
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


def _text_or_none(value: bytes) -> str | None:
    try:
        return None if b"\0" in value else value.decode()
    except UnicodeDecodeError:
        return None


def preview(value: bytes) -> str:
    """Return the beginning of a value on one line."""
    if not (text := _text_or_none(value)):
        return f"({len(value)} bytes, not text)" if value else "(empty)"
    excerpt = printable(text[:PREVIEW_CHARACTERS])
    return excerpt if len(text) <= PREVIEW_CHARACTERS else f"{excerpt}... ({len(value)} bytes)"


def diff_lines(old_value: bytes, new_value: bytes) -> Iterator[str]:
    """Yield the hunks of a unified diff, or only the sizes for binary or very long values."""
    if old_value == new_value:
        return
    old_text = _text_or_none(old_value)
    new_text = _text_or_none(new_value)
    if old_text is None or new_text is None or max(old_text.count("\n"), new_text.count("\n")) > DIFF_LINES_MAX:
        yield f"The value differs: {len(old_value)} bytes before, {len(new_value)} after"
        return
    lines = difflib.unified_diff(_split_lines(old_text), _split_lines(new_text), lineterm="\n")
    final_newline_differs = bool(old_value and new_value) and old_text.endswith("\n") != new_text.endswith("\n")
    for line in list(lines)[2:]:
        yield "\t".join(map(printable, line.removesuffix("\n").split("\t")))
        if final_newline_differs and not line.endswith("\n"):
            yield "\\ No newline at end of value"


def _split_lines(text: str) -> list[str]:
    *full_lines, last_line = text.split("\n")
    return [f"{line}\n" for line in full_lines] + ([last_line] if last_line else [])
