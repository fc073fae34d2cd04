"""Checks P2 from client responses: the operations on one key are linearizable.

This is Wing and Gong's search with Lowe's memoization, over the state (value, ModifyIndex, highest index so far).
Values are unique, so a read reveals the index of the write that it saw. Writes with known indexes can only be placed in
index order, which keeps the search short. An operation with an unknown outcome (`info`) may have taken effect at any
time after it began, or never. A stale read only has to return a value that existed at some point.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from pyconsul_agent.sim.history import Operation, Violation

STEPS_MAX = 500_000
"""The search limit, a hundred times more than any key has needed. Exceeding it counts as a failure."""
WRITES = ("put", "cas", "delete", "delete-cas")


@dataclass(frozen=True, slots=True)
class _Key:
    value: str | None = None
    index: int | None = 0
    """The key's ModifyIndex, or None if no client saw the index of the last write."""
    floor: int = 0


@dataclass(slots=True)
class _Step:
    operation: Operation
    bit: int
    end: float
    needed: bool
    index: int | None
    """For a write, its ModifyIndex if known."""
    refused: bool


def check(operations: Iterable[Operation]) -> None:
    """Check all operations on one key, which may be given in any order. Raises Violation."""
    done = [operation for operation in operations if operation.f in WRITES or operation.f == "get"]
    indexes = _collect_indexes(done)
    _check_stale(done, indexes)
    steps = _build_steps(done, indexes)
    if not _search(steps):
        trace = "\n".join(f"  {step.operation}" for step in steps[:40])
        raise Violation(f"P2 not linearizable: {done[0].key}\n{trace}")


def _collect_indexes(operations: Sequence[Operation]) -> dict[str, int]:
    """Map each value to the ModifyIndex seen in transactions and reads. Raises Violation if they disagree."""
    indexes: dict[str, int] = {}
    for operation in operations:
        value = operation.read if operation.f == "get" else operation.value
        if operation.outcome != "ok" or not operation.index or value is None:
            continue
        if indexes.setdefault(value, operation.index) != operation.index:
            raise Violation(f"P2 two indexes of one write: {operation} and {indexes[value]}")
    return indexes


def _check_stale(operations: Sequence[Operation], indexes: dict[str, int]) -> None:
    """Check that every value read came from an earlier write request that was not rejected."""
    writes_by_value = {candidate.value: candidate for candidate in operations if candidate.f in ("put", "cas")}
    for operation in operations:
        if operation.f != "get" or operation.outcome != "ok" or operation.read is None:
            continue
        write = writes_by_value.get(operation.read)
        if write is None or write.outcome == "fail" or write.begin > operation.end:
            raise Violation(f"I10 read what was not written: {operation}")


def _build_steps(operations: Sequence[Operation], indexes: dict[str, int]) -> list[_Step]:
    steps: list[_Step] = []
    for operation in sorted(operations, key=lambda event: event.begin):
        is_refused = operation.outcome == "fail" and operation.detail == "refused"
        if operation.f == "get":
            if operation.outcome != "ok" or operation.mode == "stale":
                continue
        elif operation.outcome == "fail" and not is_refused:
            continue
        known_index = indexes.get(operation.value) if operation.f in ("put", "cas") else None
        sure = operation.outcome == "ok" or is_refused
        steps.append(
            _Step(
                operation,
                1 << len(steps),
                operation.end if sure else math.inf,
                sure or known_index is not None,
                known_index,
                is_refused,
            )
        )
    return steps


def _search(steps: Sequence[_Step]) -> bool:
    """Return whether some order explains all results, using a depth-first search that never revisits a state."""
    needed_mask = sum(step.bit for step in steps if step.needed)
    by_index = sorted((step for step in steps if step.index is not None), key=lambda step: step.index or 0)
    known_indexes = {step.index for step in steps if step.index is not None}
    stack: list[tuple[int, _Key]] = [(0, _Key())]
    visited: set[tuple[int, _Key]] = set()
    while stack:
        state = stack.pop()
        if state in visited:
            continue
        visited.add(state)
        if len(visited) > STEPS_MAX:
            raise Violation(f"P2 not decided: {steps[0].operation.key} after {STEPS_MAX} steps")
        placed_mask, key = state
        if placed_mask & needed_mask == needed_mask:
            return True
        next_indexed = next((step for step in by_index if not placed_mask & step.bit), None)
        earliest = min(step.end for step in steps if step.needed and not placed_mask & step.bit)
        ready: list[tuple[bool, float, int, _Key]] = []
        for step in steps:
            if step.operation.begin > earliest:
                break
            if placed_mask & step.bit or (step.index is not None and step is not next_indexed):
                continue
            after = _apply(key, step, known_indexes)
            if after is not None:
                ready.append((step.needed, -step.end, placed_mask | step.bit, after))
        ready.sort(key=lambda entry: entry[:2])  # the last step is tried first: the most urgent of the required steps
        stack.extend((bits, after) for _, _, bits, after in ready)
    return False


def _apply(key: _Key, step: _Step, known_indexes: set[int]) -> _Key | None:
    """Return the key's state after a step, or None if the step could not have had its result in this state."""
    operation = step.operation
    if operation.f == "get":
        is_match = operation.read == key.value and (key.value is None or operation.index == key.index)
        return key if is_match else None
    if operation.f in ("cas", "delete-cas"):
        guard_holds = _guard_holds(key, operation, known_indexes)
        if step.refused:
            return key if guard_holds is not True else None
        if guard_holds is False:
            return None  # for an unknown outcome too, as that is equivalent to omitting the step
    if operation.f.startswith("delete"):
        return _Key(None, 0, key.floor)
    if step.index is not None and step.index <= key.floor:
        return None
    return _Key(operation.value, step.index, step.index or key.floor)


def _guard_holds(key: _Key, operation: Operation, known_indexes: set[int]) -> bool | None:
    """Return whether a check-and-set index matches the key, or None if the key's index is unknown and might match."""
    if key.value is None:
        return operation.f == "delete-cas" or operation.guard == 0
    if key.index is not None:
        return operation.guard == key.index
    possible = bool(operation.guard) and operation.guard not in known_indexes and (operation.guard or 0) > key.floor
    return None if possible else False
