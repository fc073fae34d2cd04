"""One direction of a machine's slow line, whose router queues the packets that do not fit."""

from __future__ import annotations

PACKET_BYTES = 1500
SEGMENT_BYTES = 8 * 1024
"""The largest piece of a stream that crosses a slow line at once, so that data arrives steadily."""


class SlowLine:
    """Computes how long data waits for the line, which all of the machine's connections share."""

    def __init__(self, bytes_per_s: float, queue_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._queue_s = queue_s
        self._busy_until = 0.0

    def enqueue(self, size: int, now: float) -> float:
        """Occupy the line with `size` bytes, and return their delay.

        TCP keeps bulk data at its sender while the queue is full, so a single packet waits only for the queue.
        """
        self._busy_until = max(self._busy_until, now) + size / self._bytes_per_s
        delay_s = self._busy_until - now
        if size <= PACKET_BYTES:
            return min(delay_s, self._queue_s)
        return delay_s
