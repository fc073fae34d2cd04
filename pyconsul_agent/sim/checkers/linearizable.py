"""Checks that KV operations are linearizable (P2). The Raft log orders the writes, so only reads need placing.

A non-stale read must return the key's value at an index between two bounds. The lower bound (its floor) is the highest
index read or written by an operation that completed before the read began. The upper bound is the highest index that
any server had applied when the read ended. A stale read may return any earlier value. A conditional write must succeed
if and only if its condition was true.
"""

from __future__ import annotations

from bisect import bisect_right

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.sim.history import AppliedLog, History, Operation, Violation

REGISTER_OPERATIONS = ("set", "cas", "delete", "delete-cas")


class KeyVersion(Record):
    """A key's value from `index` onward. `value` is None if the key did not exist."""

    index: int
    value: str | None


def key_versions(applied_log: AppliedLog) -> dict[str, list[KeyVersion]]:
    """Return each key's history by replaying the log on a simple model. Raises Violation if the results differ.

    Keys that were ever locked are excluded, because sessions can change them without a KV log entry.
    """
    versions: dict[str, list[KeyVersion]] = {}
    locked_keys: set[str] = set()
    for index, entry, request in applied_log.key_writes():
        key = request.dir_ent.key.decode("utf-8", "replace")
        history = versions.setdefault(key, [KeyVersion(0, None)])
        now = history[-1]
        cas_index = request.dir_ent.modify_index
        if request.op not in REGISTER_OPERATIONS:
            locked_keys.add(key)
            continue
        if key in locked_keys:
            continue
        is_cas_match = cas_index == (now.index if now.value is not None else 0)
        if request.op in ("cas", "delete-cas") and (entry.result is True) != (
            is_cas_match or (request.op == "delete-cas" and now.value is None)
        ):
            raise Violation(f"P2 wrong condition: {request.op} of {key} guard {cas_index} at {index}: {entry.result!r}")
        if request.op == "set" or (request.op == "cas" and is_cas_match):
            history.append(KeyVersion(index, (request.dir_ent.value or b"").decode("utf-8", "replace")))
        elif now.value is not None and (request.op == "delete" or (request.op == "delete-cas" and is_cas_match)):
            history.append(KeyVersion(index, None))
    return {key: history for key, history in versions.items() if key not in locked_keys}


def check(history: History, applied_log: AppliedLog) -> None:
    """Raise Violation if any read or conditional write in the history is not linearizable."""
    versions = key_versions(applied_log)
    index_by_value = {
        (request.dir_ent.value or b"").decode("utf-8", "replace"): index
        for index, _, request in applied_log.key_writes()
    }
    completions: list[tuple[float, int]] = []
    for operation in history.operations:
        visible_index = _min_visible_index(operation, index_by_value)
        if visible_index:
            completions.append((operation.end, visible_index))
    completions.sort()
    completion_times: list[float] = []
    min_indexes: list[int] = []
    for end, visible_index in completions:
        completion_times.append(end)
        min_indexes.append(max(visible_index, min_indexes[-1] if min_indexes else 0))
    for operation in history.operations:
        if operation.f != "get" or operation.outcome != "ok" or operation.key.startswith("lock/"):
            continue
        completed_count = bisect_right(completion_times, operation.begin - 1e-9)
        min_index = min_indexes[completed_count - 1] if completed_count and operation.mode != "stale" else 0
        _check_read(operation, versions.get(operation.key, [KeyVersion(0, None)]), min_index)


def _min_visible_index(operation: Operation, index_by_value: dict[str, int]) -> int:
    """Return the minimum index that later reads must observe once this operation has completed."""
    if operation.outcome != "ok":
        return 0
    if operation.f == "get":
        return operation.index if operation.mode != "stale" else 0
    return index_by_value.get(operation.value, 0) if operation.f in ("put", "cas", "acquire", "release") else 0


def _check_read(operation: Operation, history: list[KeyVersion], min_index: int) -> None:
    for number, version in enumerate(history):
        next_index = history[number + 1].index if number + 1 < len(history) else None
        if version.index > operation.applied_after or (next_index is not None and next_index <= min_index):
            continue
        if version.value == operation.read and (version.value is None or version.index == operation.index):
            return
    recent_versions = [version for version in history if version.index <= operation.applied_after][-4:]
    raise Violation(f"P2 not linearizable: {operation}, floor {min_index}, the key was {recent_versions}")
