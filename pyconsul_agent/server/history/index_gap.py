"""Decides how many Raft indexes a restore skips."""

from __future__ import annotations

GAP_MAX = 100_000_000
SMALLEST_GAP_LIMIT = 1_000_000
HALF_GAP_AGE_MS = 15 * 60 * 1000
"""The age at which a backup gets half of the largest gap."""
INT32_END = 2**31
"""Some clients decode an index into a signed 32-bit integer."""


def index_after_gap(saved_index: int, age_ms: int) -> int:
    """Return an index beyond those that a backup's cluster is likely to have used since the backup.

    The gap approaches its limit instead of stopping at it, so a later restore of the same backup starts higher.
    """
    age_ms = max(age_ms, 0)
    return saved_index + _gap_limit(saved_index) * age_ms // (age_ms + HALF_GAP_AGE_MS)


def _gap_limit(saved_index: int) -> int:
    """Return the largest gap. It shrinks as the index grows, because the gaps of successive restores add up."""
    if saved_index >= INT32_END:
        return GAP_MAX
    headroom = INT32_END // 2 - saved_index
    return min(max(headroom // 10, SMALLEST_GAP_LIMIT), GAP_MAX)
