"""Looks at file locks as systemd-tmpfiles does."""

import fcntl
import os


def is_locked(path):
    """Return whether a file or directory has a lock that keeps others from taking even a shared one."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False
