"""Logs where the event loop is stuck, and when it runs again. Only the agent command uses this.

Elapsed time proves nothing, because it also passes while the machine is paused. So a thread counts how often it has run
while the loop has not. The process is never ended for this: servers fail together, and gossip reports a stuck agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from types import FrameType

from pyconsul_agent.aio.defects import TRACEBACK_PREFIX, format_frames
from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.platforms import IS_UNIX

POLL_INTERVAL_S = 3.0
STUCK_POLLS = 5


class StallWatch:
    """Watches the running loop, which must be in the main thread. `log` must be safe to use from another thread."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._is_done = threading.Event()
        self._lock = threading.RLock()
        self._polled_at = time.monotonic()
        self._pinged_at: float | None = None
        """When the loop was given a callback that it has not run yet."""
        self._missed_polls = 0
        self._is_reported = False

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Watch the loop within this context."""
        with contextlib.ExitStack() as stack:
            if IS_UNIX:
                previous_handler = signal.signal(signal.SIGVTALRM, self._on_cpu_timer)
                stack.callback(signal.signal, signal.SIGVTALRM, previous_handler)
                stack.callback(signal.setitimer, signal.ITIMER_VIRTUAL, 0)
            self._poll()
            thread = threading.Thread(target=self._run, name="stall watch", daemon=True)
            thread.start()
            stack.callback(thread.join)
            stack.callback(self._is_done.set)
            yield

    def _run(self) -> None:
        while not self._is_done.wait(POLL_INTERVAL_S):
            self._poll()

    def _poll(self) -> None:
        self._polled_at = time.monotonic()
        if IS_UNIX:
            signal.setitimer(signal.ITIMER_VIRTUAL, STUCK_POLLS * POLL_INTERVAL_S)
        with self._lock:
            if self._pinged_at is None:
                self._ping(self._polled_at)
                return
            self._missed_polls += 1
            if self._missed_polls == STUCK_POLLS:
                self._report(sys._current_frames()[self._loop_thread])

    def _on_cpu_timer(self, number: int, frame: FrameType | None) -> None:
        """Report native code that has kept the GIL, so that the thread could not poll and restart this timer.

        The timer counts processor time, which a pause does not use. Python runs this handler in the loop's thread:
        during the match of a regular expression, and otherwise when the native call returns.
        """
        polled_at = self._polled_at
        if time.monotonic() - polled_at < 2 * POLL_INTERVAL_S:  # several busy threads have used up the time
            return
        with self._lock:
            if self._pinged_at is None:
                self._ping(polled_at)
            self._report(frame)

    def _ping(self, now: float) -> None:
        self._pinged_at = now
        self._missed_polls = 0
        self._loop.call_soon_threadsafe(self._on_turn)

    def _report(self, frame: FrameType | None) -> None:
        if self._is_reported:
            return
        self._is_reported = True
        frames = list(traceback.walk_stack(frame))
        self._log.error(
            "the event loop is stuck, so the agent is not responding",
            seconds=self._stuck_seconds(),
            stack=f"{TRACEBACK_PREFIX}{format_frames(frames[::-1])}",
        )

    def _on_turn(self) -> None:
        with self._lock:
            if self._is_reported:
                self._log.warn("the event loop is running again", seconds=self._stuck_seconds())
            self._is_reported = False
            self._pinged_at = None

    def _stuck_seconds(self) -> int:
        assert self._pinged_at is not None
        return round(time.monotonic() - self._pinged_at)
