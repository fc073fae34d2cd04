"""The `Session.*` RPC endpoints, which create, renew, list and destroy lock sessions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from pyconsul_agent.acl.denials import require_allowed
from pyconsul_agent.acl.resolved import UNRESTRICTED, ResolvedToken
from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.acl.view import View
from pyconsul_agent.server.endpoints.rpc_service import StoreService, query_handler, rpc_handler
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.leader.session_ttl import SessionTimers
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state import session as sessions
from pyconsul_agent.state.kv import find_session
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.requests import (
    IndexedSessions,
    NodeSpecificRequest,
    SessionRequest,
    SessionSpecificRequest,
)
from pyconsul_agent.structs.session import Session
from pyconsul_agent.wire.go.gotypes import format_duration, parse_duration

APPLY_ERROR_PREFIX = "apply failed: "
ID_TRIES_MAX = 8
TTL_MIN_S = 10.0
TTL_MAX_NS = 24 * 3600 * 1_000_000_000


def validate_session(request: SessionRequest, ttl_min_s: float = TTL_MIN_S) -> Session:
    """Validate the session, and return it with its defaults filled in for the log. Raises RPCError."""
    session = request.session
    if request.op == "destroy" and not session.id:
        raise RPCError("Must provide ID")
    if request.op == "create" and not session.node:
        raise RPCError("Must provide Node")
    if session.behavior not in ("", sessions.RELEASE, sessions.DELETE):
        raise RPCError(f"Invalid Behavior setting '{session.behavior}'")
    if session.ttl:
        try:
            ttl = parse_duration(session.ttl)
        except ValueError as error:
            raise RPCError(f"Session TTL '{session.ttl}' invalid: {error}") from error
        if ttl != 0 and not duration(ttl_min_s) <= ttl <= TTL_MAX_NS:
            min_ttl_text = format_duration(duration(ttl_min_s))
            raise RPCError(f"Invalid Session TTL '{ttl}', must be between [{min_ttl_text}=24h0m0s]")
    return replace(session, behavior=session.behavior or sessions.RELEASE)


class Sessions(StoreService):
    """The `Session` endpoints, which also keep the leader's TTL timers up to date."""

    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        blocking: BlockingQueries,
        timers: SessionTimers,
        *,
        now: Callable[[], float],
        new_uuid: Callable[[], str],
        ttl_min_s: float = TTL_MIN_S,
        ensure_node_registered: Callable[[str], Awaitable[None]] | None = None,
        verify_leadership: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Create the endpoints. `ensure_node_registered` registers a node not yet reconciled."""
        super().__init__(store, blocking)
        self._verify_leadership = verify_leadership
        self._proposer = proposer
        self._timers = timers
        self._now = now
        self._new_uuid = new_uuid
        self._ttl_min_s = ttl_min_s
        self._ensure_node_registered = ensure_node_registered

    @rpc_handler(methods.SESSION_APPLY)
    async def apply(self, request: SessionRequest, *, caller: ResolvedToken) -> str:
        """Create a session and return its ID, or destroy one and return an empty string."""
        session = validate_session(request, self._ttl_min_s)
        if request.op != "destroy":
            require_allowed(caller.authorizer.session_write(session.node), "session:write", session.node)
        elif caller is not UNRESTRICTED:
            existing_session = await self._find_session(session.id)
            if existing_session is None:
                return ""  # an unknown session cannot be authorized, so write nothing
            _authorize_write(caller, existing_session)
        if request.op == "create":
            session = replace(session, id=self._generate_session_id())
            if self._ensure_node_registered is not None:
                await self._ensure_node_registered(session.node)
        result = await propose(
            self._proposer, CommandType.SESSION, replace(request, session=session), prefix=APPLY_ERROR_PREFIX
        )
        if request.op == "create":
            self._timers.touch(session, self._now())
        else:
            self._timers.clear(session.id)
        return result if isinstance(result, str) else ""

    async def _find_session(self, session_id: str) -> Session | None:
        """Look up a session. Return None only after this server has proven that its state is current."""
        session = find_session(self._store, session_id)
        # Another leader may have created the session and acknowledged it before this server applied the entry. Without
        # catching up first, a destroy would report success and leave the session and its locks in place.
        if session is None and self._verify_leadership is not None:
            await self._verify_leadership()
        return session or find_session(self._store, session_id)

    def _generate_session_id(self) -> str:
        for _ in range(ID_TRIES_MAX):
            session_id = self._new_uuid()
            if sessions.get(self._store, WatchSet(), session_id)[1] is None:
                return session_id
        raise RPCError("failed to generate a unique session ID")

    @query_handler(methods.SESSION_GET, View, row="sessions")
    def get(self, request: SessionSpecificRequest, store: Store, watch: WatchSet) -> IndexedSessions:
        """Read one session. The reply has no sessions if it is unknown."""
        session_id = request.session_id or request.session
        index, row = sessions.get(store, watch, session_id)
        return IndexedSessions(index=index, sessions=None if row is None else (row,))

    @query_handler(methods.SESSION_LIST, View)
    def list(self, request: SessionSpecificRequest, store: Store, watch: WatchSet) -> IndexedSessions:
        """List all sessions."""
        index, rows = sessions.list_all(store, watch)
        return IndexedSessions(index=index, sessions=tuple(rows))

    @query_handler(methods.SESSION_NODE_SESSIONS, View)
    def node_sessions(self, request: NodeSpecificRequest, store: Store, watch: WatchSet) -> IndexedSessions:
        index, rows = sessions.node_sessions(store, watch, request.node)
        return IndexedSessions(index=index, sessions=tuple(rows))

    @rpc_handler(methods.SESSION_RENEW)
    async def renew(self, request: SessionSpecificRequest, *, caller: ResolvedToken) -> IndexedSessions:
        """Reset a session's TTL. The reply has no sessions if it is unknown or is already expiring.

        compat: 1.10 acknowledges a renewal that races with the expiry, and the session expires anyway.
        """
        index, row = sessions.get(self._store, WatchSet(), request.session_id or request.session)
        if row is not None:
            _authorize_write(caller, row)
        # The TTL may have just expired, with the destroy proposed but not applied. The row still exists, but
        # acknowledging the renewal would let the client rely on locks that are about to be released.
        if row is None or row.id in self._timers.expiring:
            return IndexedSessions(index=index, sessions=None)
        self._timers.touch(row, self._now())
        return IndexedSessions(index=index, sessions=(row,))


def _authorize_write(caller: ResolvedToken, session: Session) -> None:
    """Require write access to the session. The error may name the node, because the caller knows the secret ID."""
    require_allowed(caller.authorizer.session_write(session.node), "session:write", session.node)
