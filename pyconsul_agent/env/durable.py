"""`fsync` for files and directories."""

from __future__ import annotations

import errno
import fcntl
import os

UNSUPPORTED_ERRNOS = {errno.ENOTSUP, errno.EINVAL, errno.ENOTTY}


def fsync(descriptor: int) -> None:
    """Flush a file or directory so that it survives a power failure. Raises OSError.

    On macOS `os.fsync` stops at the drive's cache. `F_FULLFSYNC` does not, but network file systems refuse it.
    """
    if (full_fsync := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(descriptor, full_fsync)
        except OSError as error:
            if error.errno not in UNSUPPORTED_ERRNOS:
                raise
        else:
            return
    os.fsync(descriptor)
