"""Checks I13 from client responses: a watcher misses no change to a key and never sees the index go backwards.

Each blocking query uses the index from the previous response (`guard`). Three rules apply to a watcher's responses:

1. X-Consul-Index never decreases. For stale reads, this applies per server and between its restarts (`start_times`).
2. A response at index H shows the key as it was at H. No known write has an index above the one shown and at most H.
3. In fault-free intervals (`calm_periods`), no response shows an old state more than LATE_S after a newer write was
   acknowledged. This detects a missed wake-up that the query's timeout would otherwise hide.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise

from pyconsul_agent.sim.history import Operation, Violation

LATE_S = 4.0

StartTimes = Mapping[str, Sequence[float]]
"""Maps each server to the times at which it started or installed a snapshot."""


def check(
    operations: Iterable[Operation], start_times: StartTimes, calm_periods: Sequence[tuple[float, float]]
) -> None:
    """Check all operations on one key. Watches are `get` operations with the `detail` "wait N". Raises Violation."""
    done = sorted(operations, key=lambda event: event.begin)
    chains: dict[int, list[Operation]] = defaultdict(list)
    for operation in done:
        if operation.f == "get" and operation.detail.startswith("wait") and operation.outcome == "ok":
            chains[operation.worker].append(operation)
    writes = _indexed_writes(done)
    for chain in chains.values():
        for answer in chain:
            _check_shown(answer, writes)
            _check_late(answer, writes, calm_periods)
        for before, after in pairwise(chain):
            _check_order(before, after, start_times)


def _indexed_writes(operations: Sequence[Operation]) -> list[tuple[int, Operation]]:
    """Return (ModifyIndex, write) for each write whose index a client saw."""
    index_by_value = {
        operation.read: operation.index
        for operation in operations
        if operation.f == "get" and operation.outcome == "ok" and operation.read is not None
    }
    writes = []
    for operation in operations:
        if operation.f in ("put", "cas") and operation.outcome == "ok":
            index = operation.index or index_by_value.get(operation.value, 0)
            if index:
                writes.append((index, operation))
    return sorted(writes, key=lambda pair: pair[0])


def _check_shown(answer: Operation, writes: Sequence[tuple[int, Operation]]) -> None:
    if answer.read is None:
        return  # clients never learn a deletion's index
    for index, write in writes:
        if answer.index < index <= answer.header:
            raise Violation(f"I13 missed change: {answer}, though {write} has index {index}")


def _check_late(
    answer: Operation, writes: Sequence[tuple[int, Operation]], calm_periods: Sequence[tuple[float, float]]
) -> None:
    if answer.guard is None or not any(begin <= answer.begin and answer.end <= end for begin, end in calm_periods):
        return
    for index, write in writes:
        if index > answer.header and write.end > answer.begin and write.end + LATE_S < answer.end:
            raise Violation(f"I13 not woken: {answer}, though {write} has index {index}")


def _check_order(before: Operation, after: Operation, start_times: StartTimes) -> None:
    if after.header >= before.header:
        return
    if after.mode == "stale" or before.mode == "stale":
        if after.node != before.node:
            return
        if any(before.begin <= start <= after.end for start in start_times.get(after.node, ())):
            return
    raise Violation(f"I13 index goes back: {after} after {before.header}")
