"""Chooses the memory allocator of an agent that runs in its own process.

Python keeps small objects in arenas of 1 MiB. It returns an arena only when all of its objects are freed, and never
uses one for a large value. A few surviving rows therefore pin the memory of a whole deleted tree. The C library's
allocator reuses that memory for values of any size, and can return it page by page, but takes more processor time.
"""

from __future__ import annotations

import os
import sys

from pyconsul_agent.env.cache_budget import MIB
from pyconsul_agent.env.memory import read_memory_limit
from pyconsul_agent.env.platforms import IS_UNIX
from pyconsul_agent.env.real import RealFiles

ALLOCATOR_ENV_VAR = "PYTHONMALLOC"
MALLOC_LIMIT_BYTES_MAX = 512 * MIB
"""Up to this memory limit, an agent cannot spare the memory that arenas pin."""
M_ARENA_MAX = -8


def choose_allocator() -> None:
    """Switch to the C library's allocator if the memory limit is small, unless the operator has chosen one.

    Python reads its choice only at startup, so this replaces the process. Call it before reading any input.
    """
    if not IS_UNIX:
        return
    limit_bytes = read_memory_limit(RealFiles().read)
    if limit_bytes is None or limit_bytes > MALLOC_LIMIT_BYTES_MAX:
        return
    if not os.environ.get(ALLOCATOR_ENV_VAR):
        command = _own_command()
        os.execve(command[0], command, {**os.environ, ALLOCATOR_ENV_VAR: "malloc"})  # noqa: S606
    _share_one_heap()


def _own_command() -> list[str]:
    """Return the command that started this process. A script is run directly, so that the process keeps its name."""
    if sys.orig_argv[1:] == sys.argv and os.access(sys.argv[0], os.X_OK):
        return sys.argv
    return [sys.executable, *sys.orig_argv[1:]]


def _share_one_heap() -> None:
    """Let the thread that restores a snapshot reuse what the event loop has freed. glibc gives each its own heap."""
    import ctypes

    if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        mallopt(M_ARENA_MAX, 1)
