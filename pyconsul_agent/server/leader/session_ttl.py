"""Expires sessions whose TTL is not renewed.

Only the leader runs timers, and a new leader gives every session its full time again.

Deregistering a node invalidates all its sessions. So the leader does not deregister a node on its own initiative while
the node has a session that does not depend on `serfHealth` (P10). That applies both to a failed server that autopilot
removes and to a node that this leader has never seen in gossip.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Iterable

from pyconsul_agent.aio.defect_record import TaskKind
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.aio.supervisor import Supervisor
from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Measure, Proposer, discard_measurement
from pyconsul_agent.state.keys import row_id
from pyconsul_agent.state.schema import session_checks
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.requests import SessionRequest
from pyconsul_agent.structs.session import Session
from pyconsul_agent.structs.slices import batches
from pyconsul_agent.wire.go.gotypes import parse_duration

SERF_CHECK = "serfHealth"
UNKNOWN_NODE_WAIT_S_MIN = 300.0
"""The minimum time to wait for a node that gossip does not know, even if its session has no TTL."""
TTL_FACTOR = 2
"""A session that is not renewed expires after its TTL multiplied by this factor."""

DESTROY_ATTEMPTS_MAX = 6
RETRY_BASE_S = 10.0


def lifetime_s(session: Session) -> float:
    """Return how many seconds a session lives without renewal, or 0 if it never expires."""
    try:
        return TTL_FACTOR * seconds(parse_duration(session.ttl)) if session.ttl else 0.0
    except ValueError:
        return 0.0


def surviving_sessions(store: Store, node: str) -> list[Session]:
    """Return the sessions of a node that survive its failure."""
    sessions = store.tables.sessions.lookup("node", fold(node))
    return [session for session in sessions if fold(SERF_CHECK) not in map(fold, session_checks(session))]


def reap_delay_s(store: Store, node: str) -> float:
    """Return how long a node unknown to gossip stays in the catalog. It may be down, or have left unnoticed."""
    return max(
        (max(UNKNOWN_NODE_WAIT_S_MIN, lifetime_s(session)) for session in surviving_sessions(store, node)), default=0.0
    )


class SessionTimers:
    """Tracks when each session expires, without side effects. `now` is in monotonic seconds."""

    def __init__(self) -> None:
        self._deadlines: dict[str, float] = {}
        self._deadline_heap: list[tuple[float, str]] = []
        self.moved_forward = Notifier()
        """Notified when a timer is set that expires before all others."""
        self.expiring: set[str] = set()
        """The expired sessions whose destruction is being committed. Renewing them must not be acknowledged."""

    def __len__(self) -> int:
        return len(self._deadlines)

    def touch(self, session: Session, now: float) -> None:
        """Start or restart a session's timer. A session without a TTL has no timer."""
        lifetime = lifetime_s(session)
        if lifetime > 0.0:
            self.set(session.id, now + lifetime)

    def set(self, session_id: str, deadline: float) -> None:
        """Make a session expire at `deadline` unless it is renewed first."""
        self._deadlines[session_id] = deadline
        if not self._deadline_heap or deadline < self._deadline_heap[0][0]:
            self.moved_forward.notify()
        heapq.heappush(self._deadline_heap, (deadline, session_id))
        if len(self._deadline_heap) > 2 * len(self._deadlines) + 64:
            self._deadline_heap = [(expires_at, name) for name, expires_at in self._deadlines.items()]
            heapq.heapify(self._deadline_heap)

    def has_timer(self, session_id: str) -> bool:
        """Return whether a timer is running for this session."""
        return session_id in self._deadlines

    def clear(self, session_id: str) -> None:
        """Drop the timer of a session that was destroyed for another reason."""
        self._deadlines.pop(session_id, None)

    def restart(self, sessions: Iterable[Session], now: float) -> None:
        """Restart all sessions' timers, on gaining leadership."""
        self.stop()
        for session in sessions:
            self.touch(session, now)

    def stop(self) -> None:
        """Drop all timers, on losing leadership."""
        self._deadlines.clear()
        self._deadline_heap.clear()

    def pop_expired(self, now: float) -> list[str]:
        """Remove and return the expired sessions, in order of their deadlines."""
        expired_ids = []
        while self._deadline_heap and self._deadline_heap[0][0] <= now:
            deadline, session_id = heapq.heappop(self._deadline_heap)
            if self._deadlines.get(session_id) == deadline:
                del self._deadlines[session_id]
                expired_ids.append(session_id)
        return expired_ids

    def next_deadline(self) -> float | None:
        """Return when `pop_expired` should be called next, or None if there are no timers."""
        while self._deadline_heap and self._deadlines.get(self._deadline_heap[0][1]) != self._deadline_heap[0][0]:
            heapq.heappop(self._deadline_heap)
        return self._deadline_heap[0][0] if self._deadline_heap else None


class SessionExpiry:
    """Destroys expired sessions through the raft log while this server is the leader."""

    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        timers: SessionTimers,
        now: Callable[[], float],
        log: Log,
        measure: Measure = discard_measurement,
    ) -> None:
        self._measure = measure
        self._store = store
        self._proposer = proposer
        self._timers = timers
        self._now = now
        self._log = log
        self._destroy_attempts: dict[str, int] = {}

    async def run(self) -> None:
        """Restart all timers, then serve until cancelled (loss of leadership)."""
        self._timers.restart(self._store.tables.sessions.scan(), self._now())
        self._destroy_attempts.clear()
        try:
            # A failure must not restart the timers, which would extend every session.
            await Supervisor(self._log, TaskKind("session timers")).run(self._destroy_expired)
        finally:
            self._timers.stop()

    async def _destroy_expired(self) -> None:
        while True:
            await self._wait_for_deadline()
            expired_ids = self._timers.pop_expired(self._now())
            try:
                for session_ids in batches(expired_ids):
                    await asyncio.gather(*map(self._destroy, session_ids))  # they share one commit
            except Exception:  # leave them to the next run
                for session_id in expired_ids:
                    if not self._timers.has_timer(session_id):
                        self._timers.set(session_id, self._now())
                raise

    async def _wait_for_deadline(self) -> None:
        notifier = self._timers.moved_forward
        seen_version = notifier.version
        await notifier.until(lambda: notifier.version != seen_version, self._timers.next_deadline())

    async def _destroy(self, session_id: str) -> None:
        if self._timers.has_timer(session_id):  # it was renewed while an earlier batch was being destroyed
            return
        row = self._store.tables.sessions.get(row_id(session_id))
        if row is None:
            self._destroy_attempts.pop(session_id, None)
            return
        request = SessionRequest(op="destroy", session=Session(id=session_id))
        started_at = self._now()
        self._timers.expiring.add(session_id)
        try:
            await propose(self._proposer, CommandType.SESSION, request)
            self._measure("session_ttl.invalidate", self._now() - started_at)
        except RPCError as error:
            attempts = self._destroy_attempts[session_id] = self._destroy_attempts.get(session_id, 0) + 1
            self._log.error("Invalidation failed", error=str(error), session=session_id, tries=attempts)
            if attempts < DESTROY_ATTEMPTS_MAX:
                self._timers.set(session_id, self._now() + backoff_s(attempts - 1, RETRY_BASE_S))
                return
        finally:
            self._timers.expiring.discard(session_id)
        self._destroy_attempts.pop(session_id, None)
