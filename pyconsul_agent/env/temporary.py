"""Keeps systemd-tmpfiles from deleting what a long-running process has in the temporary directory.

By default, it deletes whatever has been neither read nor changed for ten days. It skips a locked directory with all its
contents, but older versions ignore the lock of a file (tmpfiles.d(5)). So a directory is locked, and a file is marked.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from pyconsul_agent.env.platforms import IS_UNIX


@contextmanager
def locked_temporary_directory(prefix: str, parent: str | None = None) -> Iterator[str]:
    """Create a directory with mode 0700 that lasts exactly as long as the block. Raises OSError."""
    with tempfile.TemporaryDirectory(prefix=prefix, dir=parent) as path, ExitStack() as stack:
        if IS_UNIX:
            import fcntl  # noqa: PLC0415 - Windows lacks it

            descriptor = os.open(path, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            with suppress(OSError):  # the file system has no such locks, and the directory is still usable
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield path


def mark_as_used(path: str) -> None:
    """Set a file's times to now, if it exists. Repeat this for as long as the file is needed."""
    with suppress(OSError):  # the code that reads or writes the file reports its problems
        os.utime(path, follow_symlinks=False)
