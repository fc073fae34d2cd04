"""Kills a child's process group, and finds out whether any of its processes has survived that."""

from __future__ import annotations

import contextlib
import os
import signal


def kill_group(pid: int) -> None:
    """Send SIGKILL to the process group that `pid` leads, if it still exists."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)


def has_live_members(group_id: int) -> bool:
    """Return whether a process still runs in a group whose leader has been reaped.

    Zombies do not count, because a container's first process may never reap them. Without /proc, they do.
    """
    try:
        os.killpg(group_id, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass  # the members belong to another user
    if _group_of(group_id) is not None:  # the kernel reuses the leader's ID only after its group has ended
        return False
    members = [pid for pid in _visible_processes() if _group_of(pid) == group_id]
    if not members:  # /proc is missing, or hides the processes of other users
        return True
    return not all(_has_exited(pid) for pid in members)


def _visible_processes() -> list[int]:
    try:
        return [int(name) for name in os.listdir("/proc") if name.isdecimal()]
    except OSError:
        return []


def _group_of(pid: int) -> int | None:
    try:
        return os.getpgid(pid)
    except OSError:
        return None


def _has_exited(pid: int) -> bool:
    """Return whether all threads of a process have ended. Its state alone is only that of the first thread."""
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            status = file.read()
    except OSError as error:
        return isinstance(error, FileNotFoundError | ProcessLookupError)
    return b"\nState:\tZ" in status and b"\nThreads:\t1\n" in status
