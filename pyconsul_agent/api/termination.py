"""Releases locks and removes registrations on SIGTERM in programs that do not handle the signal themselves.

Such a program would exit immediately, leaving its locks held until their sessions expire. Releasing them in the signal
handler would be unsafe, because the work that they protect may still be running. Instead, the handler interrupts the
`with` blocks as Ctrl-C would, and the process is killed once the last block has exited.

If a block is still running when its grace period ends, the process releases the locks from another thread and is then
killed at once. The release has to come first, because nothing runs after the kill. A registration is
left to turn critical then, because the program did not stop cleanly.
"""

from __future__ import annotations

import _thread
import asyncio
import os
import signal
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from types import FrameType
from typing import Any, NoReturn

from pyconsul_agent.api.caller import BlockingCaller, Caller, run_blocking
from pyconsul_agent.api.locking.holds import Hold
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.transports.blocking import HTTPTransport
from pyconsul_agent.errors import ConsulError

DEFAULT_SIGTERM_GRACE_S = 5.0
"""The grace period of a program that has a registration, but no lock or election to set one."""
REQUEST_TIMEOUT_S = 1.0
RELEASE_TIMEOUT_S = 3.0
"""How long the releases at the end of the grace period may delay the kill."""


@dataclass(frozen=True, slots=True)
class _WithBlock:
    """A `with` block of a lock, an election or a registration. `task` is set for `async with`."""

    caller: Caller
    hold: Callable[[], Hold] | None
    """Returns the current lock. An election has a new one for each term, and a registration has none."""
    task: asyncio.Task[Any] | None


class _ActiveBlocks:
    """Tracks the blocks that the main thread is in."""

    def __init__(self) -> None:
        self._blocks: dict[object, _WithBlock] = {}
        self._pid = 0
        self._is_terminating = False

    def enter(
        self, block: object, caller: Caller, hold: Callable[[], Hold] | None, task: asyncio.Task[Any] | None = None
    ) -> None:
        """Handle SIGTERM until `leave`. Does nothing in other threads, or if the program has its own handler."""
        if threading.current_thread() is not threading.main_thread():
            return
        if self._pid != os.getpid():
            self._blocks, self._pid, self._is_terminating = {}, os.getpid(), False
        if not self._is_terminating and signal.getsignal(signal.SIGTERM) in (signal.SIG_DFL, self._handle_signal):
            self._blocks[block] = _WithBlock(caller, hold, task)
            signal.signal(signal.SIGTERM, self._handle_signal)

    def leave(self, block: object) -> None:
        """Record that a block has finished its clean-up. After SIGTERM, the last block to exit kills the process."""
        if self._pid != os.getpid() or block not in self._blocks:
            return
        del self._blocks[block]
        if self._blocks:
            return
        if self._is_terminating:
            os.kill(self._pid, signal.SIGTERM)
        elif (
            threading.current_thread() is threading.main_thread()
            and signal.getsignal(signal.SIGTERM) == self._handle_signal
        ):
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _handle_signal(self, number: int, frame: FrameType | None) -> None:
        signal.signal(number, signal.SIG_DFL)
        tasks = {block.task for block in self._blocks.values()}
        if self._pid != os.getpid() or not tasks:
            signal.raise_signal(number)
            return
        self._is_terminating = True
        grace_s = max(
            (block.hold().grace_s for block in self._blocks.values() if block.hold), default=DEFAULT_SIGTERM_GRACE_S
        )
        # `threading` takes locks that the interrupted code may hold.
        _thread.start_new_thread(self._release_and_kill, (grace_s,))
        _thread.start_new_thread(_kill_after, (grace_s + RELEASE_TIMEOUT_S,))
        for task in tasks:
            if task is not None and not task.get_loop().is_closed():
                task.get_loop().call_soon_threadsafe(task.cancel)
        if None in tasks:
            raise SystemExit(128 + number)

    def _release_and_kill(self, grace_s: float) -> None:
        time.sleep(grace_s)
        try:
            LOG.warning("still running %g s after SIGTERM: releasing the locks and exiting", grace_s)
            for block in list(self._blocks.values()):
                if block.hold:
                    _release(block.hold(), block.caller)
        finally:
            _kill_after(0)


def _release(hold: Hold, caller: Caller) -> None:
    """Release a block's lock over new connections, because its own thread or event loop may be stuck."""
    connection = caller.connection
    if connection is None:  # an embedded agent ends with the process
        return
    hold.revoke("the grace period after SIGTERM has ended")
    for agent in (connection, *connection.fallbacks):
        try:
            run_blocking(hold.release_through(BlockingCaller(HTTPTransport(agent)), REQUEST_TIMEOUT_S))
        except ConsulError as error:
            LOG.warning("the lock %s could not be released: %r", hold.key, error)
        else:
            return


def _kill_after(seconds: float) -> NoReturn:
    time.sleep(seconds)
    os.kill(os.getpid(), signal.SIGTERM)
    os._exit(128 + signal.SIGTERM)  # the first process of a container ignores a signal that has no handler


AT_SIGTERM = _ActiveBlocks()
