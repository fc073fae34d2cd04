"""Checks that acknowledged writes are applied exactly once, during the request, and failed writes never (I10)."""

from __future__ import annotations

from pyconsul_agent.sim.history import AppliedEntry, AppliedLog, History, Operation, Violation

KV_VERB_BY_OPERATION = {"put": "set", "cas": "cas", "acquire": "lock", "release": "unlock"}


def check(history: History, applied_log: AppliedLog) -> None:
    """Raise Violation if a write was lost, applied twice, or applied despite being rejected."""
    writes_by_value: dict[str, list[AppliedEntry]] = {}
    for _, entry, request in applied_log.key_writes():
        if request.op in KV_VERB_BY_OPERATION.values():
            writes_by_value.setdefault((request.dir_ent.value or b"").decode("utf-8", "replace"), []).append(entry)
    for operation in history.operations:
        if operation.f in KV_VERB_BY_OPERATION:
            _check_write(operation, writes_by_value.get(operation.value, []))
    _check_deletes(history, applied_log)


def _check_write(operation: Operation, entries: list[AppliedEntry]) -> None:
    if len(entries) > 1:
        raise Violation(f"I10 applied twice: {operation} at {[entry.index for entry in entries]}")
    successful_entries = [entry for entry in entries if entry.result not in (False, None) or operation.f == "put"]
    if operation.outcome == "ok":
        if not successful_entries:
            raise Violation(f"I10 acknowledged write lost: {operation}")
        if not operation.applied_before < successful_entries[0].index <= operation.applied_after:
            raise Violation(f"I10 write outside its interval: {operation} at index {successful_entries[0].index}")
    elif operation.outcome == "fail" and successful_entries and not isinstance(successful_entries[0].result, Exception):
        raise Violation(f"I10 refused write was applied: {operation} at index {successful_entries[0].index}")


def _check_deletes(history: History, applied_log: AppliedLog) -> None:
    """Match each acknowledged delete to a distinct log entry in its interval. Deletes have no value to match by."""
    entries: dict[str, list[int]] = {}
    for index, _, request in applied_log.key_writes():
        if request.op == "delete":
            entries.setdefault(request.dir_ent.key.decode("utf-8", "replace"), []).append(index)
    ok_deletes = [
        operation for operation in history.operations if operation.f == "delete" and operation.outcome == "ok"
    ]
    for operation in sorted(ok_deletes, key=lambda delete: delete.applied_after):
        candidates = entries.get(operation.key, [])
        for index in candidates:
            if operation.applied_before < index <= operation.applied_after:
                candidates.remove(index)
                break
        else:
            raise Violation(f"I10 acknowledged delete lost: {operation}")
