"""Streams a request's body to its handler as it arrives, with a bounded buffer."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from pyconsul_agent.errors import ConnectionLost, ConsulError

BUFFERED_BYTES_MAX = 256 * 1024
"""The buffer size above which reading from the client pauses until the handler catches up."""
STREAM_BYTES_MAX = 2 * BUFFERED_BYTES_MAX
"""The most that a stream holds: its buffer, and one more read."""
BODY_ERROR_PREFIX = "failed to read the request body: "


class BodyStream:
    """A request body that the connection feeds and one handler iterates. `pause` and `resume` control reading."""

    def __init__(self, pause: Callable[[], None], resume: Callable[[], None]) -> None:
        self._pause = pause
        self._resume = resume
        self._chunks: deque[bytes] = deque()
        self._buffered_bytes = 0
        self._paused = False
        self._wake = asyncio.Event()
        self._error: ConsulError | None = None
        self.complete = False
        """Whether the whole body has arrived."""

    def feed(self, data: bytes) -> None:
        """Buffer the next bytes of the body."""
        self._chunks.append(data)
        self._buffered_bytes += len(data)
        self._wake.set()
        if self._buffered_bytes >= BUFFERED_BYTES_MAX and not self._paused:
            self._paused = True
            self._pause()

    def finish(self) -> None:
        """Mark the body as complete."""
        self.complete = True
        self._wake.set()

    def fail(self, error: ConsulError) -> None:
        """Make the handler raise `error` after the buffered bytes, unless the body is already complete."""
        if not self.complete:
            self._error = error
            self._wake.set()

    def discard(self) -> None:
        """Drop the buffered bytes, because the handler will not read them."""
        self._chunks.clear()
        self._buffered_bytes = 0
        self._unpause()

    def __aiter__(self) -> BodyStream:
        return self

    async def __anext__(self) -> bytes:
        while not self._chunks:
            if self._error is not None:
                raise self._error
            if self.complete:
                raise StopAsyncIteration
            self._wake.clear()
            await self._wake.wait()
        data = self._chunks.popleft()
        self._buffered_bytes -= len(data)
        if self._buffered_bytes < BUFFERED_BYTES_MAX // 2:
            self._unpause()
        return data

    def _unpause(self) -> None:
        if self._paused:
            self._paused = False
            self._resume()


def truncated_body_error() -> ConsulError:
    """Return the error for a client that disconnected in the middle of its body."""
    return ConnectionLost("unexpected EOF")
