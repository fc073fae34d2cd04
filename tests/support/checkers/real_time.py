"""Checks I11 across all keys: if clients saw one write end before another began, its ModifyIndex is lower."""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul_agent.sim.history import Operation, Violation

WRITES = ("put", "cas")
"""The checked operations. Locks are excluded, as ending a session changes a key's index but not its value."""


def check(operations: Iterable[Operation]) -> None:
    """Check that the writes' indexes agree with their real-time order. Raises Violation."""
    done = list(operations)
    indexes: dict[tuple[str, str], int] = {}
    for operation in done:
        value = operation.read if operation.f == "get" else operation.value
        if operation.outcome == "ok" and operation.index and value is not None and not operation.lock_index:
            indexes[operation.key, value] = operation.index
    writes = [
        (indexes[operation.key, operation.value], operation)
        for operation in done
        if operation.f in WRITES and operation.outcome == "ok" and (operation.key, operation.value) in indexes
    ]
    writes.sort(key=lambda pair: pair[0])
    latest: Operation | None = None
    for _, write in writes:
        if latest is not None and write.end < latest.begin:
            raise Violation(f"I11 later write, lower index: {write} ended before {latest} began")
        if latest is None or write.begin > latest.begin:
            latest = write
