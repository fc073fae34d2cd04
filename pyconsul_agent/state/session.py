"""Reads, creates and invalidates sessions.

A lock is held as long as its session exists, and a session is invalidated when its node or one of its checks fails.
"""

from __future__ import annotations

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state import kv
from pyconsul_agent.state.keys import check_key, row_id, uuid_key
from pyconsul_agent.state.schema import session_checks
from pyconsul_agent.state.store import Store, Txn
from pyconsul_agent.state.table import fold
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.session import Session

SESSIONS_TABLE = "sessions"
RELEASE = "release"
DELETE = "delete"


def get(store: Store, watch: WatchSet, session_id: str) -> tuple[int, Session | None]:
    """Look up a session by ID."""
    row = kv.find_session(store, session_id)
    watch.row(SESSIONS_TABLE, row_id(session_id))
    return store.index(SESSIONS_TABLE), row


def list_all(store: Store, watch: WatchSet) -> tuple[int, list[Session]]:
    """List all sessions."""
    watch.table(SESSIONS_TABLE)
    return store.index(SESSIONS_TABLE), store.tables.sessions.scan()


def node_sessions(store: Store, watch: WatchSet, node: str) -> tuple[int, list[Session]]:
    """List the sessions of a node."""
    watch.table(SESSIONS_TABLE)
    return store.index(SESSIONS_TABLE), store.tables.sessions.lookup("node", fold(node))


def controls_check(session: Session, check: HealthCheck) -> bool:
    """Return whether the check is of type `session` and refers to this session's name."""
    return check.type == "session" and check.definition.session_name == session.name != ""


def create(txn: Txn, session: Session) -> Session:
    """Store a session with an ID from the endpoint. Raises RPCError if its node or a check is missing or failing."""
    if not session.id:
        raise RPCError("Missing session ID")
    if session.behavior not in ("", RELEASE, DELETE):
        raise RPCError(f"Invalid session behavior: {session.behavior}")
    if txn.tables.nodes.get(fold(session.node)) is None:
        raise RPCError("Missing node registration")
    for check_id in session_checks(session):
        check = txn.tables.checks.get(check_key(session.node, check_id))
        if check is None:
            raise RPCError(f"Missing check '{check_id}' registration")
        if check.status == "critical" and not controls_check(session, check):
            raise RPCError(f"Check '{check_id}' is in critical state")
    try:
        key = uuid_key(session.id)
    except ValueError as error:
        raise RPCError(f"failed inserting session: {error}") from error
    behavior = session.behavior or RELEASE
    row = replace(session, behavior=behavior, create_index=txn.index, modify_index=txn.index)
    txn.put(txn.tables.sessions, key, row)
    txn.set_index(SESSIONS_TABLE)
    return row


def destroy(txn: Txn, session_id: str) -> Session | None:
    """Invalidate and return the session with this ID, if it exists."""
    session = kv.find_session(txn.store, session_id)
    if session is not None:
        invalidate(txn, session)
    return session


def invalidate(txn: Txn, session: Session) -> None:
    """Delete a session: release or delete its keys, start their lock delays, and delete its prepared queries."""
    key = row_id(session.id)
    remove_row(txn, session)
    for entry in txn.tables.kvs.lookup("session", key):
        if session.behavior == DELETE:
            kv.delete(txn, entry.key)
        else:
            kv.put(txn, replace(entry, session=""), keep_session=False, keep_expiry=True)
        txn.delay_lock(entry.key, session.lock_delay)
    queries = txn.tables.prepared_queries.lookup("session", key)
    for query in queries:
        txn.delete(txn.tables.prepared_queries, row_id(query.id))
    if queries:
        txn.set_index("prepared-queries")


def remove_row(txn: Txn, session: Session) -> None:
    """Delete only the session row, without releasing its locks, as a transaction's session operation does."""
    txn.delete(txn.tables.sessions, row_id(session.id))
    txn.set_index(SESSIONS_TABLE)
