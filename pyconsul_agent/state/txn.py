"""Atomic transactions over KV entries and the catalog.

Operations run in order, and each sees the effects of the previous ones. Errors are collected with the position of their
operation. The caller commits only if there are no errors.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.state import intention, kv, mixed_servers, registration
from pyconsul_agent.state import session as sessions
from pyconsul_agent.state.keys import check_key, row_id, service_key
from pyconsul_agent.state.store import Txn
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.catalog import Node
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.slices import Steps, in_slices
from pyconsul_agent.structs.txn import (
    TxnCheckOp,
    TxnError,
    TxnIntentionOp,
    TxnKVOp,
    TxnNodeOp,
    TxnOp,
    TxnResult,
    TxnServiceOp,
    TxnSessionOp,
)
from pyconsul_agent.wire.go.gotypes import quote

GET_OR_EMPTY = "get-or-empty"


class _StaleIndex(RPCError):
    """A `cas` or `delete-cas` named an index that the row does not have."""


class Outcome(Record):
    """The rows or errors of a transaction. Only the responding server converts the rows to results."""

    rows: Sequence[TxnResult | DirEntry]
    errors: Sequence[TxnError]
    has_ignored_error: bool = False
    """Whether Consul ignores one of the errors: a node or check `cas` that failed for a reason other than its index."""
    commits_at_consul: bool = False
    """Whether Consul would ignore all of these errors and commit the other operations."""

    def results(self) -> Steps[list[TxnResult]]:
        """Convert the rows to results in slices, since one `get-tree` may return the whole table."""
        return in_slices(self.rows, _as_results)


def _as_results(rows: Sequence[TxnResult | DirEntry]) -> list[TxnResult]:
    return [TxnResult(kv=row) if isinstance(row, DirEntry) else row for row in rows]


def run(txn: Txn, ops: Sequence[TxnOp]) -> Outcome:
    """Run all operations, and collect their rows or errors."""
    rows: list[TxnResult | DirEntry] = []
    errors: list[TxnError] = []
    ignored_count = 0
    for position, op in enumerate(ops):
        try:
            rows += _apply_kv_op(txn, op.kv) if op.kv is not None else _apply_other_op(txn, op)
        except RPCError as error:
            errors.append(TxnError(op_index=position, what=str(error)))
            ignored_count += _is_ignored_by_consul(op, error)
    if not errors:
        return Outcome(rows, errors)
    commits_at_consul = ignored_count == len(errors) < len(ops)
    return Outcome((), errors, has_ignored_error=ignored_count > 0, commits_at_consul=commits_at_consul)


def _is_ignored_by_consul(op: TxnOp, error: RPCError) -> bool:
    part = op.node or op.check
    return part is not None and part.verb == "cas" and not isinstance(error, _StaleIndex)


def _apply_other_op(txn: Txn, op: TxnOp) -> list[TxnResult]:
    if op.node is not None:
        return [TxnResult(node=row) for row in _apply_node_op(txn, op.node)]
    if op.service is not None:
        return _apply_service_op(txn, op.service)
    if op.check is not None:
        return _run_check_op(txn, op.check)
    if op.session is not None:
        return _apply_session_op(txn, op.session)
    if op.intention is not None:
        _apply_intention_op(txn, op.intention)
        return []
    raise RPCError("no operation specified")


# --- keys -----------------------------------------------------------------------------------------------------


def _quoted(key: bytes) -> str:
    return quote(key.decode("utf-8", "surrogateescape"))


def _apply_kv_op(txn: Txn, op: TxnKVOp) -> list[DirEntry]:
    if op.verb == "get-tree":
        return txn.tables.kvs.scan(op.dir_ent.key)
    if op.verb == GET_OR_EMPTY:
        return [txn.tables.kvs.get(op.dir_ent.key) or replace(op.dir_ent, value=None)]
    verb_handler = _KV_VERBS.get(op.verb)
    if verb_handler is None:
        raise RPCError(f'unknown KV verb "{op.verb}"')
    row = verb_handler(txn, op.dir_ent)
    if row is None:
        return []
    return [row if op.verb == "get" else replace(row, value=None)]


def _kv_delete(txn: Txn, entry: DirEntry) -> None:
    kv.delete(txn, entry.key)


def _kv_delete_tree(txn: Txn, entry: DirEntry) -> None:
    kv.delete_tree(txn, entry.key)


def _kv_delete_cas(txn: Txn, entry: DirEntry) -> None:
    if not kv.compare_and_delete(txn, entry.key, entry.modify_index):
        raise _StaleIndex(f"failed to delete key {_quoted(entry.key)}, index is stale")


def _kv_cas(txn: Txn, entry: DirEntry) -> DirEntry:
    row = kv.compare_and_set(txn, entry)
    if row is None:
        raise _StaleIndex(f"failed to set key {_quoted(entry.key)}, index is stale")
    return row


def _kv_lock(txn: Txn, entry: DirEntry) -> DirEntry:
    row = kv.lock(txn, entry)
    if row is None:
        raise RPCError(f"failed to lock key {_quoted(entry.key)}, lock is already held")
    return row


def _kv_unlock(txn: Txn, entry: DirEntry) -> DirEntry:
    row = kv.unlock(txn, entry)
    if row is None:
        raise RPCError(f"failed to unlock key {_quoted(entry.key)}, lock isn't held, or is held by another session")
    return row


def _kv_get(txn: Txn, entry: DirEntry) -> DirEntry:
    row = txn.tables.kvs.get(entry.key)
    if row is None:
        raise RPCError(f"key {_quoted(entry.key)} doesn't exist")
    return row


def _kv_check_session(txn: Txn, entry: DirEntry) -> DirEntry:
    row = txn.tables.kvs.get(entry.key)
    if row is None:
        raise RPCError(f"failed to check session, key {_quoted(entry.key)} doesn't exist")
    if row.session != entry.session:
        raise RPCError(
            f'failed session check for key {_quoted(entry.key)}, current session "{row.session}" != "{entry.session}"'
        )
    return row


def _kv_check_index(txn: Txn, entry: DirEntry) -> DirEntry:
    row = txn.tables.kvs.get(entry.key)
    if row is None:
        raise RPCError(f"failed to check index, key {_quoted(entry.key)} doesn't exist")
    if row.modify_index != entry.modify_index:
        raise RPCError(
            f"failed index check for key {_quoted(entry.key)}, "
            f"current modify index {row.modify_index} != {entry.modify_index}"
        )
    return row


def _kv_check_not_exists(txn: Txn, entry: DirEntry) -> None:
    if txn.tables.kvs.get(entry.key) is not None:
        raise RPCError(f"key {_quoted(entry.key)} exists")


_KV_VERBS: dict[str, Callable[[Txn, DirEntry], DirEntry | None]] = {
    "set": kv.put,
    "delete": _kv_delete,
    "delete-cas": _kv_delete_cas,
    "delete-tree": _kv_delete_tree,
    "cas": _kv_cas,
    "lock": _kv_lock,
    "unlock": _kv_unlock,
    "get": _kv_get,
    "check-session": _kv_check_session,
    "check-index": _kv_check_index,
    "check-not-exists": _kv_check_not_exists,
}


# --- catalog --------------------------------------------------------------------------------------------------


def _is_cas_stale(stored_index: int | None, expected_index: int) -> bool:
    """Return whether a compare-and-set must fail.

    `stored_index` is None for a missing row, which `expected_index` 0 requires.
    """
    return stored_index is not None if expected_index == 0 else stored_index != expected_index


def _apply_node_op(txn: Txn, op: TxnNodeOp) -> list[Node]:
    name = op.node.node
    cas_index = op.node.modify_index
    existing = txn.tables.nodes.get(fold(name))
    stored_index = existing.modify_index if existing else None
    if op.verb == "get":
        node = registration.find_node(txn, op.node)
        if node is None:
            raise RPCError(f"node {quote(name)} doesn't exist")
        return [node]
    if op.verb in ("set", "cas"):
        if op.verb == "cas" and _is_cas_stale(stored_index, cas_index):
            raise _StaleIndex(f"failed to set node {quote(name)}, index is stale")
        registration.put_node(txn, op.node)
        node = registration.find_node(txn, op.node)
        return [node] if node else []
    if op.verb in ("delete", "delete-cas"):
        if op.verb == "delete-cas" and stored_index != cas_index:
            raise _StaleIndex(f"failed to delete node {quote(name)}, index is stale")
        registration.delete_node(txn, name)
        return []
    raise RPCError(f'unknown Node verb "{op.verb}"')


def _apply_service_op(txn: Txn, op: TxnServiceOp) -> list[TxnResult]:
    key = service_key(op.node, op.service.id)
    cas_index = op.service.modify_index
    description = f"service {quote(op.service.id)} on node {quote(op.node)}"
    existing = txn.tables.services.get(key)
    stored_index = existing.service.modify_index if existing else None
    if op.verb == "get":
        if existing is None:
            raise RPCError(f"{description} doesn't exist")
        return [TxnResult(service=existing.service)]
    if op.verb in ("set", "cas"):
        if op.verb == "cas" and _is_cas_stale(stored_index, cas_index):
            raise _StaleIndex(f"failed to set {description}, index is stale")
        registration.put_service(txn, op.node, op.service)
        return [TxnResult(service=txn.tables.services.rows[key].service)]
    if op.verb in ("delete", "delete-cas"):
        if op.verb == "delete-cas" and stored_index != cas_index:
            raise _StaleIndex(f"failed to delete {description}, index is stale")
        registration.deregister_service(txn, op.node, op.service.id)
        return []
    raise RPCError(f'unknown Service verb "{op.verb}"')


def _run_check_op(txn: Txn, op: TxnCheckOp) -> list[TxnResult]:
    key = check_key(op.check.node, op.check.check_id)
    cas_index = op.check.modify_index
    description = f"check {quote(op.check.check_id)} on node {quote(op.check.node)}"
    existing = txn.tables.checks.get(key)
    stored_index = existing.modify_index if existing else None
    if op.verb == "get":
        if existing is None:
            raise RPCError(f"{description} doesn't exist")
        return [TxnResult(check=existing)]
    if op.verb in ("set", "cas"):
        if op.verb == "cas" and _is_cas_stale(stored_index, cas_index):
            raise _StaleIndex(f"failed to set {description}, index is stale")
        registration.put_check(txn, op.check)
        return [TxnResult(check=txn.tables.checks.rows[key])]
    if op.verb in ("delete", "delete-cas"):
        if op.verb == "delete-cas" and stored_index != cas_index:
            raise _StaleIndex(f"failed to delete {description}, index is stale")
        if not (op.check.node and op.check.check_id):
            mixed_servers.note_difference(txn, mixed_servers.AMBIGUOUS_CHECK_DELETION)
        registration.delete_check(txn, op.check.node, op.check.check_id)
        return []
    raise RPCError(f'unknown Check verb "{op.verb}"')


def _apply_session_op(txn: Txn, op: TxnSessionOp) -> list[TxnResult]:
    if op.verb != "delete":
        raise RPCError(f'unknown Session verb "{op.verb}"')
    row = txn.tables.sessions.get(row_id(op.session.id))
    if row is None:
        raise RPCError("failed to delete session: not found")
    sessions.remove_row(txn, row)
    registration.on_session_changed(txn, row)
    return []


def _apply_intention_op(txn: Txn, op: TxnIntentionOp) -> None:
    """Apply an operation on the legacy intentions table. Consul 1.9 and later servers do not write these."""
    if op.op in ("create", "update") and op.intention is not None:
        intention.put_legacy_row(txn, op.intention)
    elif op.op == "delete" and op.intention is not None:
        intention.delete_legacy_row(txn, op.intention.id)
    else:
        raise RPCError(f'unknown Intention op "{op.op}"')
