"""A Lamport clock: a counter that is always ahead of every time that it has seen."""

from __future__ import annotations

from pyconsul_agent.wire.serf import UINT64_MAX


class LamportClock:
    """A logical clock for one kind of event. It starts at 1 and is capped at 64 bits, its size on the wire."""

    def __init__(self) -> None:
        self.time = 1

    def increment(self) -> None:
        """Advance the clock after stamping a message with the current time."""
        self.time = min(self.time + 1, UINT64_MAX)

    def witness(self, observed_time: int) -> None:
        """Advance the clock past `observed_time`, a time received from a peer."""
        if observed_time >= self.time:
            self.time = min(observed_time + 1, UINT64_MAX)
