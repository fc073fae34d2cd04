"""Colors and progress lines, which are shown only on a terminal.

Output stays plain, as scripts expect, if it goes to a pipe or a file, or if `NO_COLOR` or `TERM=dumb` is set.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import IO, TextIO

RED = "31"
GREEN = "32"
YELLOW = "33"
PROGRESS_STEP_BYTES = 256 * 1024
"""The number of bytes between progress updates when the total is unknown."""


def supports_color(stream: TextIO, environ: Mapping[str, str]) -> bool:
    """Return True if colors may be written to a stream."""
    return stream.isatty() and not environ.get("NO_COLOR") and environ.get("TERM") != "dumb"


def colorize(text: str, color: str) -> str:
    """Return `text` wrapped in the escape codes for a color."""
    return f"\x1b[{color}m{text}\x1b[0m"


class Progress:
    """A context manager for a progress line that updates in place and is erased at the end. It shows only at a
    terminal.

    `total` is the expected amount in `unit`, or 0 if that is unknown.
    """

    def __init__(self, err: TextIO, label: str, total: int = 0, *, unit: str = "bytes", visible: bool = True) -> None:
        self._err = err
        self._label = label
        self._total = total
        self._unit = unit
        self._is_visible = visible and err.isatty()
        self._done_count = 0
        self._last_line = ""

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *_: object) -> None:
        if self._last_line:
            self._err.write("\r\x1b[K")
            self._err.flush()

    def add(self, count: int) -> None:
        """Advance the progress by `count`."""
        self._done_count += count
        if not self._is_visible:
            return
        if self._total:
            text = f"{min(self._done_count * 100 // self._total, 100)} % of {_format_amount(self._total, self._unit)}"
        elif self._unit == "bytes":
            text = _format_amount(self._done_count // PROGRESS_STEP_BYTES * PROGRESS_STEP_BYTES, self._unit)
        else:
            text = _format_amount(self._done_count, self._unit)
        if text != self._last_line:
            self._last_line = text
            self._err.write(f"\r{self._label}: {text}\x1b[K")
            self._err.flush()


class ProgressReader:
    """A file wrapper that reports the bytes read as progress."""

    def __init__(self, file: IO[bytes], progress: Progress) -> None:
        self._file = file
        self._progress = progress

    def read(self, size: int = -1) -> bytes:
        data = self._file.read(size)
        self._progress.add(len(data))
        return data


def _format_amount(count: int, unit: str) -> str:
    return f"{count / (1 << 20):.1f} MiB" if unit == "bytes" else f"{count} {unit}"
