"""Releases locks on SIGTERM in programs that do not handle the signal themselves.

Such a program would exit immediately, leaving its locks held until their sessions expire. Releasing them in the signal
handler would be unsafe, because the work that they protect may still be running. Instead, the handler interrupts the
`with` blocks as Ctrl-C would, and the process is killed once the last block has exited.
"""

from __future__ import annotations

import _thread
import asyncio
import os
import signal
import threading
import time
from types import FrameType
from typing import Any

GRACE_S = 5.0
"""How long to wait for lock blocks to exit after SIGTERM before killing the process anyway."""


class _Blocks:
    """Tracks the lock blocks that the main thread is in, along with the task for each `async with` block."""

    def __init__(self) -> None:
        self._tasks: dict[object, asyncio.Task[Any] | None] = {}
        self._pid = 0
        self._is_terminating = False

    def enter(self, block: object, task: asyncio.Task[Any] | None = None) -> None:
        """Handle SIGTERM until `leave`. Does nothing in other threads, or if the program has its own handler."""
        if threading.current_thread() is not threading.main_thread():
            return
        if self._pid != os.getpid():
            self._tasks, self._pid, self._is_terminating = {}, os.getpid(), False
        if not self._is_terminating and signal.getsignal(signal.SIGTERM) in (signal.SIG_DFL, self._handle):
            self._tasks[block] = task
            signal.signal(signal.SIGTERM, self._handle)

    def leave(self, block: object) -> None:
        """Record that a block has released its lock. After SIGTERM, the last block to exit kills the process."""
        if self._pid != os.getpid() or block not in self._tasks:
            return
        del self._tasks[block]
        if self._tasks:
            return
        if self._is_terminating:
            os.kill(self._pid, signal.SIGTERM)
        elif threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) == self._handle:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        signal.signal(number, signal.SIG_DFL)
        tasks = set(self._tasks.values())
        if self._pid != os.getpid() or not tasks:
            signal.raise_signal(number)
            return
        self._is_terminating = True
        _thread.start_new_thread(_kill_after_grace, ())  # `threading` takes locks that the interrupted code may hold
        for task in tasks:
            if task is not None and not task.get_loop().is_closed():
                task.get_loop().call_soon_threadsafe(task.cancel)
        if None in tasks:
            raise SystemExit(128 + number)


def _kill_after_grace() -> None:
    time.sleep(GRACE_S)
    os.kill(os.getpid(), signal.SIGTERM)


AT_SIGTERM = _Blocks()
