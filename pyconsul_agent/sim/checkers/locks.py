"""Checks that a lock has one holder and a consistent LockIndex (I12), and that no session expires early (P10)."""

from __future__ import annotations

from pyconsul_agent.primitives.record import MutableRecord
from pyconsul_agent.sim.history import AppliedLog, History, Violation
from pyconsul_agent.structs.requests import KVSRequest

TTL_SLACK_S = 0.001


class _Lock(MutableRecord):
    holder: str = ""


def check(history: History, applied_log: AppliedLog) -> None:
    """Raise Violation if a lock had two holders or an inconsistent LockIndex."""
    _check_holders(applied_log)
    _check_fencing(history)


def _check_holders(applied_log: AppliedLog) -> None:
    session_end_indexes: dict[str, int] = {}
    for index, _, change in applied_log.session_writes():
        if change.op == "destroy":
            session_end_indexes.setdefault(change.session.id, index)
    # A node was deregistered.
    deregister_indexes = {entry.index for entry in applied_log.entries.values() if entry.kind == 1}
    # A check may have become critical.
    register_indexes = {entry.index for entry in applied_log.entries.values() if entry.kind == 0}
    locks: dict[str, _Lock] = {}
    lock_indexes: dict[str, int] = {}
    for index, applied_entry, request in applied_log.key_writes():
        key = request.dir_ent.key.decode("utf-8", "replace")
        lock = locks.setdefault(key, _Lock())
        if request.op == "lock" and applied_entry.result is True:
            _require_free(
                lock,
                request,
                index,
                session_end_indexes,
                deregister_indexes | register_indexes,
                lock_indexes.get(key, 0),
            )
            lock.holder = request.dir_ent.session
            lock_indexes[key] = index
        elif request.op == "unlock" and applied_entry.result is True:
            if lock.holder != request.dir_ent.session:
                raise Violation(f"I12 released by another session: {key} at {index}, held by {lock.holder or 'nobody'}")
            lock.holder = ""
        elif request.op == "delete":
            lock.holder = ""


def _require_free(
    lock: _Lock,
    request: KVSRequest,
    index: int,
    session_end_indexes: dict[str, int],
    catalog_indexes: set[int],
    lock_index: int,
) -> None:
    if lock.holder in ("", request.dir_ent.session):
        return
    if session_end_indexes.get(lock.holder, index) < index or any(
        lock_index < catalog_index < index for catalog_index in catalog_indexes
    ):
        return  # the holder was destroyed, or may have lost its node or check
    raise Violation(
        f"I12 two holders: {request.dir_ent.key!r} is taken at {index} by {request.dir_ent.session},"
        f" held by {lock.holder}"
    )


def _check_fencing(history: History) -> None:
    """Check that successive reads of a key with the same ModifyIndex return the same LockIndex."""
    reads_by_key: dict[str, list[tuple[float, int, int]]] = {}
    for operation in history.operations:
        if operation.f != "get" or operation.outcome != "ok" or operation.mode == "stale" or operation.read is None:
            continue
        if not operation.key.startswith("lock/"):
            continue
        for end, index, lock_index in reads_by_key.get(operation.key, []):
            if end < operation.begin and index == operation.index and lock_index != operation.lock_index:
                raise Violation(f"I11 LockIndex changes without ModifyIndex: {operation}, was {lock_index}")
        reads_by_key.setdefault(operation.key, []).append((operation.end, operation.index, operation.lock_index))


def check_sessions(history: History, applied_log: AppliedLog, *, ttl_s: float) -> None:
    """Raise Violation if a session that no client destroyed expired before its TTL was up."""
    last_touched_at: dict[str, float] = {}
    for operation in history.operations:
        if operation.f in ("session", "renew") and operation.outcome == "ok":
            last_touched_at[operation.session] = max(last_touched_at.get(operation.session, 0.0), operation.begin)
    destroyed_ids = {operation.session for operation in history.operations if operation.f == "destroy"}
    for index, entry, request in applied_log.session_writes():
        identity = request.session.id
        if request.op != "destroy" or identity in destroyed_ids or identity not in last_touched_at:
            continue
        renewals = [
            operation.begin
            for operation in history.operations
            if operation.session == identity
            and operation.f in ("session", "renew")
            and operation.outcome == "ok"
            and operation.end <= entry.at
        ]
        if renewals and entry.at < max(renewals) + ttl_s - TTL_SLACK_S:
            raise Violation(
                f"P10 session ended early: {identity} at {entry.at:.3f}, index {index}, {max(renewals):.3f}"
            )
