"""Times a repeated operation, to detect that it is slow or does not finish. Performs no I/O."""

from __future__ import annotations

SLOW_THRESHOLD_S = 1.0
STALL_THRESHOLD_S = 5.0


class Stopwatch:
    """Times one operation at a time. All times are monotonic seconds."""

    def __init__(self) -> None:
        self._started_at: float | None = None
        self._previous_s = 0.0
        self._latest_s = 0.0

    @property
    def is_running(self) -> bool:
        """Whether an operation has started and not finished."""
        return self._started_at is not None

    @property
    def was_slow(self) -> bool:
        """Whether the latest operation was slow. The caller should then measure again soon."""
        return self._latest_s >= SLOW_THRESHOLD_S

    def start(self, now: float) -> None:
        """Record the start of an operation."""
        self._started_at = now

    def stop(self, now: float) -> None:
        """Record the end of the running operation."""
        self._previous_s, self._latest_s = self._latest_s, self._running_s(now)
        self._started_at = None

    def stalled_s(self, now: float) -> float:
        """Return how long the running operation has taken if that is `STALL_THRESHOLD_S` or more, else 0."""
        running_s = self._running_s(now)
        return running_s if running_s >= STALL_THRESHOLD_S else 0.0

    def slow_s(self, now: float) -> float:
        """Return the shorter of the last two durations if both were slow, else 0. One slow operation is normal."""
        shorter_s = min(self._latest_s, max(self._previous_s, self._running_s(now)))
        return shorter_s if shorter_s >= SLOW_THRESHOLD_S else 0.0

    def _running_s(self, now: float) -> float:
        return 0.0 if self._started_at is None else now - self._started_at
