"""Finds a small subset of a seed's faults that still makes it fail, so that the failure is easier to analyze.

This uses delta debugging (Zeller and Hildebrandt, 2002) on the positions of the faults. Omitting a fault changes the
rest of the run, so the resulting failure is not always the original one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

ATTEMPTS_MAX = 200


def minimal_failing_subset(count: int, fails: Callable[[tuple[int, ...]], bool]) -> tuple[int, ...]:
    """Return a failing subset of `range(count)` from which no single position can be removed.

    `fails` runs the seed with only the given faults, and must be true for the full set. After ATTEMPTS_MAX runs, the
    smallest subset found so far is returned.
    """
    subset = tuple(range(count))
    parts = 2
    attempts = 0
    if fails(()):
        return ()
    while len(subset) >= 2 and attempts < ATTEMPTS_MAX:
        for complement in _slice_complements(subset, parts):
            attempts += 1
            if fails(complement):
                subset = complement
                parts = max(parts - 1, 2)
                break
        else:
            if parts >= len(subset):
                break
            parts = min(2 * parts, len(subset))
    return subset


def _slice_complements(positions: Sequence[int], parts: int) -> list[tuple[int, ...]]:
    """Split `positions` into `parts` slices, and return the complement of each slice."""
    size = -(-len(positions) // parts)
    return [(*positions[:offset], *positions[offset + size :]) for offset in range(0, len(positions), size)]
