"""The token bucket behind every rate limit. The caller supplies the time."""

from __future__ import annotations

from math import inf

ROUNDING_TOLERANCE = 1e-9
"""A caller that has waited exactly `wait_s` may find this much less than a whole token."""


class TokenBucket:
    """A token bucket that starts full.

    A negative or infinite rate means no limit, and a rate of 0 allows only the initial burst.
    """

    __slots__ = ("_burst", "_rate", "_refilled_at", "_tokens")

    def __init__(self, rate: float, burst: float, now: float) -> None:
        self._rate = rate
        self._burst = max(burst, 0)
        self._tokens = float(self._burst)
        self._refilled_at = now

    @property
    def is_unlimited(self) -> bool:
        """Whether rate limiting is disabled."""
        return not 0 <= self._rate < inf

    @property
    def is_overdrawn(self) -> bool:
        """Whether `spend` has consumed more tokens than the bucket had."""
        return self._tokens < 0

    def take(self, now: float) -> bool:
        """Consume one token. Return False if none is available."""
        if not 0 <= self._rate < inf:
            return True
        self._refill(now)
        if self._tokens < 1.0 - ROUNDING_TOLERANCE:
            return False
        self._tokens = max(0.0, self._tokens - 1.0)
        return True

    def spend(self, tokens: float, now: float) -> None:
        """Consume tokens for work that is already done, even if that overdraws the bucket."""
        if not self.is_unlimited:
            self._refill(now)
            self._tokens -= tokens

    def refund(self, tokens: float) -> None:
        """Add tokens, up to the burst size."""
        self._tokens = min(float(self._burst), self._tokens + tokens)

    def wait_s(self, tokens: float = 0.0) -> float:
        """Return how long after the last `take` or `spend` the bucket holds `tokens`, which may be infinite."""
        if self.is_unlimited or self._tokens >= tokens:
            return 0.0
        return (tokens - self._tokens) / self._rate if self._rate > 0 else inf

    def set_limits(self, rate: float, burst: float, now: float) -> None:
        """Apply new limits from `now` on. Existing tokens are kept, up to the new burst size."""
        if self.is_unlimited:
            self._tokens = float(max(burst, 0))
        else:
            self._refill(now)
            self._tokens = min(self._tokens, float(max(burst, 0)))
        self._rate = rate
        self._burst = max(burst, 0)
        self._refilled_at = now

    def _refill(self, now: float) -> None:
        elapsed_s = max(0.0, now - self._refilled_at)
        self._tokens = min(float(self._burst), self._tokens + elapsed_s * self._rate)
        self._refilled_at = max(self._refilled_at, now)
