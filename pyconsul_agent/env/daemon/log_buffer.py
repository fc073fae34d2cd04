"""Keeps a stalled reader or disk from stopping the agent that logs to it.

While an output works, each line is written before the call returns, so a crash loses none. Once it stalls, lines wait
in a bounded buffer, in order. The oldest are dropped first, because the last ones say why an agent has stopped.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable

from pyconsul_agent.primitives.rate import TokenBucket

BUFFER_BYTES_MAX = 1024 * 1024
BATCH_BYTES_MAX = 4096
"""Buffered lines are written in batches of this size, which a pipe does not mix with the output of other processes."""
STALLED_AFTER_S = 0.25
"""How long a caller waits for its line. After that, no caller waits until the output has caught up."""
BRIEF_WAIT_S = 0.005
SLOW_WAIT_FRACTION, SLOW_WAIT_BURST_S = 0.1, 0.5
"""The share of the time that callers may spend in waits that are not brief, so that a slow output delays little."""
CLOSE_S_MAX = 3.0
CLOSE_SILENCE_S = 0.5
"""`close` gives up an output that has accepted nothing for this long."""


class LogBuffer:
    """Writes to one output on a thread of its own. Any thread may call it.

    `write` may block, and `close` runs on the same thread after the last line. `try_write` saves the detour through
    that thread: it never blocks, and returns how many bytes it has written. None of them may raise.
    """

    def __init__(
        self,
        write: Callable[[bytes], None],
        close: Callable[[], None],
        describe_gap: Callable[[int], str],
        *,
        try_write: Callable[[bytes], int] | None = None,
        encoding: str = "utf-8",
    ) -> None:
        self.describe_gap = describe_gap
        """Returns the line that stands for a number of dropped lines."""
        self.on_stall: Callable[[bool], None] = lambda is_stalled: None
        """Called with True when the output stalls, and with False when it has caught up."""
        self._write = write
        self._close = close
        self._try_write = try_write
        self._encoding = encoding
        self._backlog = _Backlog()
        self._slow_waits = TokenBucket(SLOW_WAIT_FRACTION, SLOW_WAIT_BURST_S, time.monotonic())
        self._is_idle = True
        self._is_stalled = False
        self._is_closing = False
        self._batch_count = 0
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._run, name="log", daemon=True)
        self._thread.start()

    def __call__(self, text: str) -> None:
        """Write whole lines, or buffer them if the output has stalled."""
        data = text.encode(self._encoding, "backslashreplace")
        with self._changed:
            if self._is_closing:
                return
            if not self._is_idle:
                self._backlog.append(data)
            else:
                written_bytes = self._try_write(data) if self._try_write is not None else 0
                if written_bytes == len(data):
                    return
                self._backlog.begun = data[written_bytes:]
                self._is_idle = False
                self._changed.notify_all()
            if not self._is_stalled:
                self._wait_until_written()

    def close(self) -> None:
        """Write the buffered lines and close the output, unless it has stalled. Later lines are lost."""
        with self._changed:
            self._is_closing = True
            self._changed.notify_all()
        deadline = time.monotonic() + CLOSE_S_MAX
        seen_count = None
        while self._thread.is_alive() and seen_count != self._batch_count and time.monotonic() < deadline:
            seen_count = self._batch_count
            self._thread.join(CLOSE_SILENCE_S)

    def _wait_until_written(self) -> None:
        started_at = time.monotonic()
        self._slow_waits.spend(0, started_at)
        timeout_s = BRIEF_WAIT_S if self._slow_waits.is_overdrawn else STALLED_AFTER_S
        if not self._changed.wait_for(lambda: self._is_idle, timeout_s):
            self._set_stalled(True)
        now = time.monotonic()
        waited_s = min(now - started_at, timeout_s)  # a pause of this process is not the output's fault
        if waited_s > BRIEF_WAIT_S:
            self._slow_waits.spend(waited_s, now)

    def _set_stalled(self, is_stalled: bool) -> None:
        if is_stalled != self._is_stalled:
            self._is_stalled = is_stalled
            self.on_stall(is_stalled)

    def _run(self) -> None:
        while self._wait_for_lines():
            with self._changed:
                dropped_count, data = self._backlog.take()
            if dropped_count:
                self._write(self.describe_gap(dropped_count).encode(self._encoding))
            self._write(data)
            self._batch_count += 1
        self._close()

    def _wait_for_lines(self) -> bool:
        """Wait until there is something to write. Return False if there never will be."""
        with self._changed:
            if not self._backlog:
                self._is_idle = True
                self._set_stalled(False)
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._backlog or self._is_closing)
            return bool(self._backlog)


class _Backlog:
    """The lines that wait for an output."""

    def __init__(self) -> None:
        self.begun = b""
        """The text that comes first. It is never dropped, because its beginning may have been written."""
        self._texts: deque[bytes] = deque()
        self._size = 0
        self._dropped_count = 0

    def __bool__(self) -> bool:
        return bool(self.begun or self._texts)

    def append(self, data: bytes) -> None:
        """Add a text, and drop the oldest ones that no longer fit."""
        self._texts.append(data)
        self._size += len(data)
        while self._size > BUFFER_BYTES_MAX and len(self._texts) > 1:
            self._dropped_count += self._pop().count(b"\n")

    def take(self) -> tuple[int, bytes]:
        """Remove the next batch. Return the number of lines that were dropped just before it, and the batch."""
        if self.begun:
            batch, self.begun = self.begun, b""
            return 0, batch
        batch = self._pop()
        while self._texts and len(batch) + len(self._texts[0]) <= BATCH_BYTES_MAX:
            batch += self._pop()
        dropped_count, self._dropped_count = self._dropped_count, 0
        return dropped_count, batch

    def _pop(self) -> bytes:
        data = self._texts.popleft()
        self._size -= len(data)
        return data
