"""A token bucket that limits calls to a rate per second, with a burst. Pure: the caller supplies the time."""

from __future__ import annotations


class TokenBucket:
    """A token bucket that starts full.

    A negative rate means no limit, and a rate of 0 allows only the initial burst.
    """

    def __init__(self, rate: float, burst: int, now: float) -> None:
        self._rate = rate
        self._burst = max(burst, 0)
        self._tokens = float(self._burst)
        self._filled = now

    @property
    def unlimited(self) -> bool:
        """Whether rate limiting is disabled."""
        return self._rate < 0

    def take(self, now: float) -> bool:
        """Consume one token. Return False if none is available."""
        if self._rate < 0:
            return True
        self._fill(now)
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True

    def limit(self, rate: float, burst: int, now: float) -> None:
        """Apply new limits from `now` on. Existing tokens are kept, up to the new burst size."""
        if self._rate >= 0:
            self._fill(now)
            self._tokens = min(self._tokens, float(max(burst, 0)))
        else:
            self._tokens = float(max(burst, 0))
        self._rate, self._burst, self._filled = rate, max(burst, 0), now

    def _fill(self, now: float) -> None:
        elapsed = max(0.0, now - self._filled)
        self._tokens = min(float(self._burst), self._tokens + elapsed * self._rate)
        self._filled = max(self._filled, now)
