"""Estimates how many bytes a write would add to the state.

A write that replaces a row with one of about the same size adds nothing. That covers health updates, and the key of a
lock that already exists. Methods that are not listed in `GROWTH_ESTIMATORS` are never refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from pyconsul_agent.state.config_entry import entry_key
from pyconsul_agent.state.keys import check_key, service_key
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.state.table import Table, fold
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.config_kinds import entry_kind, entry_name
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.requests import KVSRequest, RegisterRequest, TxnRequest
from pyconsul_agent.wire.msgpack import encode

ROW_OVERHEAD_BYTES = 512
"""What a row and its index entries cost in addition to its content."""
SMALL_ROW_BYTES = 4096
SMALL_TABLE_ROWS = 1000
"""A small row in a small table is never refused, so that one leak does not stop logins, locks and deployments."""
SMALL_VALUE_BYTES = 1024
"""An existing key may always grow to this size, so that a lock can change its holder."""
SMALL_DIRECTORY_KEYS = 256
"""A directory with a held lock may always grow to this many small keys, so that an election can be completed."""
RESERVED_LOCKS, RESERVED_LOCKS_PER_DIRECTORY = 1000, 250
"""How many lock keys may be created beyond the quota: in total, and under one top-level directory."""
LOCK_RESERVATION_S = 10.0
"""How long an admitted lock key keeps its place in the reserve without being in the state."""
WRITING_VERBS = ("set", "cas", "lock", "unlock")

Growth = Iterator[tuple[bytes | str, int]]
"""The bytes that a write adds, by key or by the name of the table."""


def _new_row_growth(table: Table[Any], content: object) -> Growth:
    size = len(encode(content))
    if size > SMALL_ROW_BYTES or len(table) >= SMALL_TABLE_ROWS:
        yield table.name, size + ROW_OVERHEAD_BYTES


def _is_near_held_lock(tables: Tables, key: bytes) -> bool:
    """Return whether the key's directory, or the one above it, is small and contains a held lock.

    The winner of an election often has to publish a new key before it serves anything. Vault locks `vault/core/lock`,
    and stays a standby that refuses all reads until it has written `vault/core/leader/<random ID>`.
    """
    directory = key
    for _ in range(2):
        directory = directory.rpartition(b"/")[0]
        if not directory or tables.kvs.count(directory + b"/") >= SMALL_DIRECTORY_KEYS:
            return False
        if any(neighbor.session for neighbor in tables.kvs.scan(directory + b"/")):
            return True
    return False


def _key_growth(tables: Tables, verb: str, entry: DirEntry) -> Growth:
    if verb not in WRITING_VERBS:
        return
    size, existing_entry = len(entry.value or b""), tables.kvs.get(entry.key)
    if len(entry.key) + size <= SMALL_ROW_BYTES and _is_near_held_lock(tables, entry.key):
        return
    if existing_entry is not None:
        if size > max(len(existing_entry.value or b""), SMALL_VALUE_BYTES):
            yield entry.key, size - len(existing_entry.value or b"")
    else:
        yield entry.key, len(entry.key) + size + ROW_OVERHEAD_BYTES


def lock_key(request: object) -> bytes | None:
    """Return the key if the only data that a request can add is one small key that it locks."""
    if isinstance(request, KVSRequest):
        writes = [(request.op, request.dir_ent)]
    elif isinstance(request, TxnRequest) and not any(op.node or op.service or op.check for op in request.ops or ()):
        writes = [(op.kv.verb, op.kv.dir_ent) for op in request.ops or () if op.kv and op.kv.verb in WRITING_VERBS]
    else:
        return None
    match writes:
        case [("lock", entry)] if len(entry.key) + len(entry.value or b"") <= SMALL_ROW_BYTES:
            return entry.key
    return None


class LockReserve:
    """Admits a limited number of lock keys beyond the quota.

    Many programs delete a lock's key when they release it, or let their session delete it, so each failover creates the
    key again. A key takes up its place until it is deleted, which stops a program that leaks lock keys.
    """

    def __init__(self) -> None:
        self._admitted_at: dict[bytes, float] = {}

    def try_reserve(self, tables: Tables, key: bytes, now: float) -> bool:
        """Reserve a place for the key, and return whether there was one."""
        other_locks = {
            other_key: admitted_at
            for other_key, admitted_at in self._admitted_at.items()
            if other_key != key and (now - admitted_at < LOCK_RESERVATION_S or tables.kvs.get(other_key) is not None)
        }
        neighbor_count = sum(_top_directory(other_key) == _top_directory(key) for other_key in other_locks)
        if len(other_locks) >= RESERVED_LOCKS or neighbor_count >= RESERVED_LOCKS_PER_DIRECTORY:
            return False
        self._admitted_at = other_locks | {key: now}
        return True


def _top_directory(key: bytes) -> bytes:
    return key[: key.find(b"/") + 1]


def _node_growth(tables: Tables, name: str, content: object) -> Growth:
    if tables.nodes.get(fold(name)) is None:
        yield from _new_row_growth(tables.nodes, content)


def _service_growth(tables: Tables, node: str, service: NodeService) -> Growth:
    if tables.services.get(service_key(node, service.id or service.service)) is None:
        yield from _new_row_growth(tables.services, service)


def _health_check_growth(tables: Tables, node: str, check: HealthCheck) -> Growth:
    if tables.checks.get(check_key(node, check.check_id or check.name)) is None:
        yield from _new_row_growth(tables.checks, check)


def _key_write_growth(tables: Tables, request: KVSRequest) -> Growth:
    return _key_growth(tables, request.op, request.dir_ent)


def _registration_growth(tables: Tables, request: RegisterRequest) -> Growth:
    yield from _node_growth(tables, request.node, request)
    if request.service is not None:
        yield from _service_growth(tables, request.node, request.service)
    for check in (request.check, *(request.checks or ())):
        if check is not None:
            yield from _health_check_growth(tables, request.node, check)


def _transaction_growth(tables: Tables, request: TxnRequest) -> Growth:
    for op in request.ops or ():
        if op.kv is not None:
            yield from _key_growth(tables, op.kv.verb, op.kv.dir_ent)
        if op.node is not None and op.node.verb in WRITING_VERBS:
            yield from _node_growth(tables, op.node.node.node, op.node.node)
        if op.service is not None and op.service.verb in WRITING_VERBS:
            yield from _service_growth(tables, op.service.node, op.service.service)
        if op.check is not None and op.check.verb in WRITING_VERBS:
            yield from _health_check_growth(tables, op.check.check.node, op.check.check)


def _config_entry_growth(tables: Tables, request: Any) -> Growth:
    entry = request.entry
    if entry is not None and tables.config_entries.get(entry_key(entry_kind(entry), entry_name(entry))) is None:
        yield from _new_row_growth(tables.config_entries, entry)


def _creation_estimator(table_name: str, is_new: Callable[[Any], object]) -> Callable[[Tables, Any], Growth]:
    def estimate(tables: Tables, request: Any) -> Growth:
        if is_new(request):
            yield from _new_row_growth(getattr(tables, table_name), request)

    return estimate


GROWTH_ESTIMATORS: dict[str, Callable[[Tables, Any], Growth]] = {
    "KVS.Apply": _key_write_growth,
    "KVS.ApplyExpiring": _key_write_growth,
    "Txn.Apply": _transaction_growth,
    "Catalog.Register": _registration_growth,
    "ConfigEntry.Apply": _config_entry_growth,
    "Session.Apply": _creation_estimator("sessions", lambda request: request.op == "create"),
    "PreparedQuery.Apply": _creation_estimator("prepared_queries", lambda request: request.op == "create"),
    "ACL.TokenSet": _creation_estimator(
        "acl_tokens", lambda request: request.create or not request.acl_token.accessor_id
    ),
    "ACL.TokenClone": _creation_estimator("acl_tokens", lambda request: True),
    "ACL.Login": _creation_estimator("acl_tokens", lambda request: True),
    "ACL.PolicySet": _creation_estimator("acl_policies", lambda request: not request.policy.id),
    "ACL.RoleSet": _creation_estimator("acl_roles", lambda request: not request.role.id),
}
"""The estimate for each RPC method through which an application can add rows."""
