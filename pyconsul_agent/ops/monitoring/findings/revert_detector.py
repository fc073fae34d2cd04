"""Detects on a client agent that the cluster's Raft log has lost committed entries.

Servers that were all reverted to older disks have no evidence of what they lost. A client agent that kept running does:
it remembers the position that a leader last reported (docs/internals/raft.md#lost-writes).
"""

from __future__ import annotations

import math

from pyconsul_agent.structs.observations import LeaderPosition

REVERT_SHOWN_S = 86_400.0
"""How long a revert is reported. The cluster cannot tell when an operator has dealt with it."""
EARLIER_TERM_POSITIONS_MIN = 3
"""The number of different positions in an earlier term that prove a revert.

A replaced leader keeps reporting its last position for a few seconds, and may report one more when it notices a commit
late. Only a leader with a quorum keeps committing, which it does at least every 10 s.
"""


class RevertDetector:
    """Compares the positions that leaders report. All times are monotonic seconds."""

    def __init__(self) -> None:
        self._latest_position = LeaderPosition()
        self._earlier_term_positions: set[LeaderPosition] = set()
        self._lost_index = 0
        self._detected_at = -math.inf

    def observe(self, position: LeaderPosition, now: float) -> None:
        """Record a position. It must have been requested after the positions of earlier polls had arrived."""
        latest_position = self._latest_position
        # Another log is not comparable, and a recovery has already told the operator what it loses.
        if (position.log_id, position.recovery) == (latest_position.log_id, latest_position.recovery):
            if position.term < latest_position.term:
                self._earlier_term_positions.add(position)
                if len(self._earlier_term_positions) < EARLIER_TERM_POSITIONS_MIN:
                    return
            if not _continues(latest_position, position):
                self._lost_index = latest_position.commit_index
                self._detected_at = now
        self._latest_position = position
        self._earlier_term_positions.clear()

    def lost_index(self, now: float) -> int:
        """Return the highest committed index that a recent revert is known to have lost, or 0."""
        return self._lost_index if now - self._detected_at < REVERT_SHOWN_S else 0


def _continues(earlier: LeaderPosition, later: LeaderPosition) -> bool:
    """Return whether Raft can get from one position to the other without losing a committed entry."""
    if later.term == earlier.term:
        return later.term_start == earlier.term_start and later.commit_index >= earlier.commit_index
    return later.term > earlier.term and later.term_start > earlier.commit_index
