"""Remembers the outcome of the last request to a receiver, for the web interface. Does no I/O."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.structs.notifications import DeliveryState

DELIVERED = "delivered"
FAILED = "failed"
PAUSED = "paused"


class LastDelivery:
    """The last outcome and its time. It is kept only in memory, so a new leader knows none."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._outcome: str | None = None
        self._recorded_at = 0.0

    def record(self, outcome: str) -> None:
        """Note the outcome of a request that has just ended."""
        self._outcome = outcome
        self._recorded_at = self._now()

    def forget(self) -> None:
        """Drop an outcome that says nothing about the next request, such as one for another URL."""
        self._outcome = None

    def state(self) -> DeliveryState:
        """Return the outcome and its age."""
        if self._outcome is None:
            return DeliveryState()
        return DeliveryState(outcome=self._outcome, age_s=self._now() - self._recorded_at)
