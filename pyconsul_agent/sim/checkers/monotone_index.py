"""Checks that ModifyIndex and X-Consul-Index never decrease across non-stale reads of a key (P2)."""

from __future__ import annotations

from pyconsul_agent.sim.history import History, Violation


def check(history: History) -> None:
    """Compare each read with the reads of the same key that completed before it began. Raises Violation."""
    reads_by_key: dict[str, list[tuple[float, int, int]]] = {}
    for operation in history.operations:
        if operation.f != "get" or operation.outcome != "ok" or operation.mode == "stale":
            continue
        earlier_reads = [read for read in reads_by_key.get(operation.key, []) if read[0] < operation.begin]
        if operation.read is not None:
            highest_index = max((read[1] for read in earlier_reads), default=0)
            if operation.index < highest_index:
                raise Violation(f"P2 ModifyIndex goes backwards: {operation} after {highest_index}")
            if operation.header < max(operation.index, 1):
                raise Violation(f"P2 X-Consul-Index below ModifyIndex: {operation}")
        header = max((read[2] for read in earlier_reads), default=0)
        if operation.header < header:
            raise Violation(f"P2 X-Consul-Index goes backwards: {operation} after {header}")
        reads_by_key.setdefault(operation.key, []).append((operation.end, operation.index, operation.header))
