"""The log's outputs: an unbuffered stream and a rotated file.

A sink takes whole lines and must not raise, so that a full log disk cannot crash the agent. Lost lines are counted.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import TextIO

from pyconsul_agent.env.platforms import IS_UNIX

DEFAULT_FILE_NAME = "consul.log"
FILE_MODE = 0o640


class StreamSink:
    """Writes to a text stream and flushes immediately, so that `docker logs` shows each line without delay."""

    def __init__(self, stream: TextIO) -> None:
        self.lost = 0
        self._stream = stream

    def __call__(self, text: str) -> None:
        try:
            self._stream.write(text)
            self._stream.flush()
        except UnicodeEncodeError:
            self._write_ascii(text)
        except OSError, ValueError:
            self.lost += 1

    def _write_ascii(self, text: str) -> None:
        """Write escaped ASCII, for a console that cannot encode the text or for lone surrogates from invalid UTF-8."""
        try:
            self._stream.write(text.encode("ascii", "backslashreplace").decode("ascii"))
            self._stream.flush()
        except OSError, ValueError:
            self.lost += 1


class FileSink:
    """Appends to a file, and rotates it to `<stem>-<ns><extension>` after `bytes_max` or `age_s_max`.

    A file that another program has moved or deleted (logrotate) is reopened. If reopening or rotating fails, lines
    continue to go to the open file.

    A `path` ending in `/` means `consul.log` in that directory. Zero means no limit; a `files_max` of 0 keeps every old
    file, and a negative one keeps none. The constructor raises OSError if the file cannot be opened.
    """

    def __init__(
        self,
        path: str,
        *,
        wall_ns: Callable[[], int],
        bytes_max: int = 0,
        age_s_max: float = 0.0,
        files_max: int = 0,
    ) -> None:
        self.lost = 0
        self.path = f"{path}{DEFAULT_FILE_NAME}" if path.endswith("/") else path
        self._wall_ns = wall_ns
        self._bytes_max = bytes_max
        self._age_ns_max = int(age_s_max * 1e9)
        self._files_max = files_max
        self._descriptor = -1
        self._file = (0, 0)
        self._open()

    def __call__(self, text: str) -> None:
        data = text.encode("utf-8", "backslashreplace")
        if self._descriptor >= 0:
            with contextlib.suppress(OSError):
                if self._is_moved():
                    self._open()
                elif self._is_rotation_due(len(data)):
                    self._rotate()
        try:
            os.write(self._descriptor, data)
            self._size += len(data)
        except OSError:
            self.lost += 1

    def close(self) -> None:
        """Close the file; later lines are lost."""
        os.close(self._descriptor)
        self._descriptor = -1

    def _open(self) -> None:
        """Open the file at `path`, replacing the currently open file."""
        descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, FILE_MODE)
        old_descriptor, self._descriptor = self._descriptor, descriptor
        if old_descriptor >= 0:
            os.close(old_descriptor)
        file_stat = os.fstat(descriptor)
        self._file = (file_stat.st_dev, file_stat.st_ino)
        self._size = file_stat.st_size
        self._opened_ns = self._wall_ns()

    def _is_moved(self) -> bool:
        """Return whether the path no longer refers to the open file."""
        try:
            file_stat = os.stat(self.path)
        except FileNotFoundError:
            return True
        return (file_stat.st_dev, file_stat.st_ino) != self._file

    def _is_rotation_due(self, extra_bytes: int) -> bool:
        if self._bytes_max > 0 and self._size and self._size + extra_bytes > self._bytes_max:
            return True
        return 0 < self._age_ns_max <= self._wall_ns() - self._opened_ns

    def _rotate(self) -> None:
        stem, extension = os.path.splitext(self.path)
        if not IS_UNIX:  # Windows cannot rename an open file
            self.close()
        try:
            os.rename(self.path, f"{stem}-{self._wall_ns()}{extension}")
        except OSError:
            if not IS_UNIX:
                self._open()
            raise
        self._open()
        self._prune(stem, extension)

    def _prune(self, stem: str, extension: str) -> None:
        """Delete the oldest rotated files. Their names sort chronologically."""
        if self._files_max == 0:
            return
        directory = os.path.dirname(stem) or "."
        prefix = f"{os.path.basename(stem)}-"
        rotated_names = sorted(
            name
            for name in os.listdir(directory)
            if name.startswith(prefix)
            and name.endswith(extension)
            and name[len(prefix) : len(name) - len(extension)].isdigit()
        )
        keep_count = max(self._files_max, 0)
        for name in rotated_names[: len(rotated_names) - keep_count]:
            os.remove(os.path.join(directory, name))
