"""What a client needs to know about the agents that are embedded in its own process. No I/O."""

from __future__ import annotations

from collections import deque

STEP_S = 1.0
"""The most time that one step of `advance` skips."""
STEPS_MAX = 256
"""Enough steps to cover the longest lock delay."""


class SkippedTime:
    """The time that `advance` has skipped in one embedded agent or cluster. Any thread may read it.

    Candidates in an election count the lock delay themselves, so they add this time to their own clock.
    """

    def __init__(self) -> None:
        self.total_s = 0.0
        self._steps: deque[tuple[int, float]] = deque(maxlen=STEPS_MAX)

    def add(self, index: int, skipped_s: float) -> None:
        """Record a step that began when the servers had applied the Raft index `index`."""
        self.total_s += skipped_s
        if self._steps and self._steps[-1][0] == index:
            skipped_s += self._steps.pop()[1]
        self._steps.append((index, skipped_s))

    def since_s(self, index: int) -> float:
        """Return the time that was skipped after the write at `index`, whenever the caller learned of that write."""
        return sum(skipped_s for step_index, skipped_s in self._steps.copy() if step_index >= index)

    def forget_indexes(self) -> None:
        """Forget when the time was skipped, because a restarted server may count from 1 again."""
        self._steps.clear()


EMBEDDED_AGENTS: dict[str, SkippedTime] = {}
"""The skipped time of each embedded agent by its URL, from its start until its `Agent` or `Cluster` is stopped."""


def unregister(skipped_time: SkippedTime) -> None:
    """Remove the agents that share `skipped_time`, because another program may take their addresses."""
    for url, value in EMBEDDED_AGENTS.copy().items():
        if value is skipped_time:
            EMBEDDED_AGENTS.pop(url, None)
