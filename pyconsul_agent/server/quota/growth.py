"""Estimates how many bytes a write would add to the state.

Three rules keep running programs alive at the quota: a small value may vary, a small table takes small rows, and the
small keys and sessions of elections have a reserve. Other changes of existing rows, and methods that are not listed in
`GROWTH_ESTIMATORS`, are never refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice, takewhile
from typing import Any

from pyconsul_agent.server.leader.session_ttl import TTL_FACTOR, lifetime_s
from pyconsul_agent.state.config_entry import entry_key
from pyconsul_agent.state.keys import check_key, service_key
from pyconsul_agent.state.row_sizes import key_size, row_size
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.state.table import Table, fold
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.config_kinds import entry_kind, entry_name
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.requests import KVSRequest, RegisterRequest, TxnRequest
from pyconsul_agent.structs.session import Session

SMALL_ROW_BYTES = 8192
SMALL_TABLE_ROWS = 1000
"""A small row in a small table is never refused, so that one leak does not stop logins, locks and deployments."""
VARIATION_BYTES = 1024
"""How much one write may add to a small value, as when a lease is renewed or a lock changes its holder."""
NEIGHBORS_EXAMINED = 256
RESERVED_LOCKS = 1000
RESERVED_LOCKS_PER_DIRECTORY = 250
"""How many keys of elections may be created beyond the quota: in total, and under one top-level directory."""
LOCK_RESERVATION_S = 10.0
"""How long an admitted lock key keeps its place in the reserve without being in the state."""
ELECTION_TTL_S_MAX = 60.0
"""The longest TTL of a session that counts as part of an election. Vault and `consul lock` use 15 seconds."""
WRITING_VERBS = ("set", "cas", "lock", "unlock")

Growth = Iterator[tuple[bytes | str, int]]
"""The bytes that a write adds, by key or by the name of the table."""


def _new_row_growth(table: Table[Any], content: object) -> Growth:
    size = row_size(content)
    if size > SMALL_ROW_BYTES or len(table) >= SMALL_TABLE_ROWS:
        yield table.name, size


def _is_near_held_lock(tables: Tables, key: bytes) -> bool:
    """Return whether the key's directory, or the one above it, directly contains a held lock.

    The winner of an election often has to publish a new key before it serves anything. Vault locks `vault/core/lock`,
    and stays a standby that refuses all reads until it has written `vault/core/leader/<random ID>`.
    """
    directory = key
    for _ in range(2):
        directory = directory.rpartition(b"/")[0]
        if not directory:
            return False
        for neighbor in islice(tables.kvs.keys_from(b"", directory + b"/"), NEIGHBORS_EXAMINED):
            if tables.kvs.rows[neighbor].session and neighbor.rpartition(b"/")[0] == directory:
                return True
    return False


def _key_growth(tables: Tables, verb: str, entry: DirEntry) -> Growth:
    if verb not in WRITING_VERBS:
        return
    size = key_size(entry)
    existing_entry = tables.kvs.get(entry.key)
    if existing_entry is None:
        yield entry.key, size
        return
    added_bytes = size - key_size(existing_entry)
    if added_bytes > (VARIATION_BYTES if size <= SMALL_ROW_BYTES else 0):
        yield entry.key, added_bytes


def election_keys(tables: Tables, request: object) -> list[bytes]:
    """Return the keys by which a request adds data, but only if all are small, and locked or next to a held lock."""
    if isinstance(request, KVSRequest):
        writes = [(request.op, request.dir_ent)]
    elif isinstance(request, TxnRequest) and not any(op.node or op.service or op.check for op in request.ops or ()):
        writes = [(op.kv.verb, op.kv.dir_ent) for op in request.ops or () if op.kv and op.kv.verb in WRITING_VERBS]
    else:
        return []
    keys = []
    for verb, entry in writes:
        if not any(_key_growth(tables, verb, entry)):
            continue
        if key_size(entry) > SMALL_ROW_BYTES or not (verb == "lock" or _is_near_held_lock(tables, entry.key)):
            return []
        keys.append(entry.key)
    return keys


class LockReserve:
    """Admits a limited number of `election_keys` beyond the quota.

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


class SessionReserve:
    """Admits small sessions with a short TTL beyond the quota, within the limits of `LockReserve`.

    A program needs a new session after each restart. Sessions are grouped by name, so a leak uses up only the places of
    its own name. Leaked sessions that nobody renews soon free their places.
    """

    def __init__(self) -> None:
        self._opened_at_index: int | None = None
        """The sessions that were created after this index take up the places."""

    def reset(self) -> None:
        """Free all places, because the quota has room for the existing sessions."""
        self._opened_at_index = None

    def try_reserve(self, tables: Tables, session: Session, last_index: int) -> bool:
        """Return whether there is a place for the session. `last_index` is the end of the Raft log."""
        if row_size(session) > SMALL_ROW_BYTES or not 0 < lifetime_s(session) <= TTL_FACTOR * ELECTION_TTL_S_MAX:
            return False
        if self._opened_at_index is None:
            self._opened_at_index = last_index
        opened_at_index = self._opened_at_index
        newest_first = reversed(tables.sessions.rows.values())
        admitted = takewhile(lambda row: row.create_index > opened_at_index, newest_first)
        names = [row.name for row in islice(admitted, RESERVED_LOCKS)]
        return len(names) < RESERVED_LOCKS and names.count(session.name) < RESERVED_LOCKS_PER_DIRECTORY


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
