"""Kills a child's process group, and finds out whether any of its processes has survived that."""

from __future__ import annotations

import contextlib
import os
import signal


def kill_group(pid: int) -> None:
    """Send SIGKILL to the process group that `pid` leads, if it still exists."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)


def has_live_members(leader_id: int) -> bool:
    """Return whether a process still runs in the group or the session of a leader that has been reaped.

    The session also has the groups that programs such as `timeout` create. Zombies do not count, because a container's
    first process may never reap them. Without /proc, they do.
    """
    if _session_and_group(leader_id):  # the kernel reuses the leader's ID only after its session and group have ended
        return False
    if members := [pid for pid in _visible_processes() if leader_id in _session_and_group(pid)]:
        return not all(_has_exited(pid) for pid in members)
    try:
        os.killpg(leader_id, 0)  # /proc may be missing, or hide the processes of other users
    except ProcessLookupError:
        return False
    except PermissionError:
        pass  # the members belong to another user
    return True


def _visible_processes() -> list[int]:
    try:
        return [int(name) for name in os.listdir("/proc") if name.isdecimal()]
    except OSError:
        return []


def _session_and_group(pid: int) -> tuple[int, ...]:
    try:
        return os.getsid(pid), os.getpgid(pid)
    except OSError:
        return ()


def _has_exited(pid: int) -> bool:
    """Return whether all threads of a process have ended. Its state alone is only that of the first thread."""
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            status = file.read()
    except OSError as error:
        return isinstance(error, FileNotFoundError | ProcessLookupError)
    return b"\nState:\tZ" in status and b"\nThreads:\t1\n" in status
