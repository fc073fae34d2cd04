"""Lifeguard's local health score: an unhealthy node probes more slowly instead of suspecting others."""

from __future__ import annotations


class Awareness:
    """The local health score, from 0 (healthy) to `multiplier_max` - 1."""

    def __init__(self, multiplier_max: int) -> None:
        assert multiplier_max >= 1
        self._score_max = multiplier_max - 1
        self.score = 0

    def apply_delta(self, delta: int) -> None:
        """Add `delta` to the score, clamping it to its range."""
        self.score = min(max(0, self.score + delta), self._score_max)

    def scaled(self, span_s: float) -> float:
        """Scale a probe interval by the current health score."""
        return span_s * (self.score + 1)
