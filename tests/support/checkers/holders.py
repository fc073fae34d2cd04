"""Checks the lock and session guarantees I12 and P10, using only the responses that clients received.

A session is guaranteed to live for one TTL from the start of its last successful creation or renewal, unless a client
requests its destruction. It is guaranteed to hold a lock from the acquire response until then, or until a client
requests a release or deletes the key. During that time, no other session may acquire the lock, and every read must show
the holder. If the session ends without releasing the lock, the lock delay is added.

As in Consul, lock delays are local to each server, and a server that restarts from a snapshot loses them. `start_times`
lists the times at which any server started. A delay that includes such a time is not checked.

Known behaviors of a Consul leader are tolerated. `consul` lists the times at which the Consul server started, or is
None if there is none. Consul accepts an acquisition or renewal that races with the end of the session. If it is elected
right after starting, its state may lag, so it reports live sessions as unknown. Its member list may also be incomplete,
so it removes the missing nodes from the catalog, which ends their sessions.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from pyconsul_agent.sim.history import Operation, Violation

FREEING = ("release", "delete")
AFTER_START_S = 10.0
"""For this long after it starts, a Consul server is treated as possibly newly elected."""


@dataclass(frozen=True, slots=True)
class Terms:
    """A session's settings, from the `detail` of its create operation: `ttl=10 delay=1 behavior=delete`."""

    ttl_s: float
    delay_s: float
    deletes: bool
    """Whether the session's keys are deleted when it ends, which resets their LockIndex."""

    @classmethod
    def of(cls, detail: str) -> Terms:
        """Parse a `detail` string. Raises ValueError or KeyError if it is malformed."""
        words = dict(word.split("=", 1) for word in detail.split())
        return cls(float(words["ttl"]), float(words["delay"]), words.get("behavior") == "delete")


@dataclass(slots=True)
class _Session:
    terms: Terms
    touched: float
    """When the last successful renewal or the creation began."""
    asked_to_end: float = math.inf
    told_of_end: float = math.inf
    """When the first request to destroy the session received its response."""

    @property
    def sure_until(self) -> float:
        return min(self.touched + self.terms.ttl_s, self.asked_to_end)


def check(
    operations: Iterable[Operation], start_times: Sequence[float] = (), *, consul: Sequence[float] | None = None
) -> None:
    """Check the lock and session operations. Raises Violation."""
    done = [operation for operation in operations if operation.f != "get" or operation.mode != "stale"]
    sessions = _collect_sessions(done)
    _check_not_early(done, consul)
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in done:
        if operation.key and operation.f in ("acquire", "release", "delete", "get"):
            by_key[operation.key].append(operation)
    for of_key in by_key.values():
        _check_key(of_key, sessions, start_times, races=consul is not None)
        _check_fencing(of_key, sessions)


def _collect_sessions(operations: Sequence[Operation]) -> dict[str, _Session]:
    sessions: dict[str, _Session] = {}
    for operation in sorted(operations, key=lambda event: event.begin):
        if operation.f == "session" and operation.outcome == "ok":
            sessions[operation.session] = _Session(Terms.of(operation.detail), operation.begin)
        elif operation.session in sessions and operation.f == "renew" and operation.outcome == "ok":
            sessions[operation.session].touched = max(sessions[operation.session].touched, operation.begin)
        elif operation.session in sessions and operation.f == "destroy" and _may_have_happened(operation):
            session = sessions[operation.session]
            session.asked_to_end = min(session.asked_to_end, operation.begin)
            if operation.outcome == "ok":
                session.told_of_end = min(session.told_of_end, operation.end)
    return sessions


def _may_have_happened(operation: Operation) -> bool:
    return operation.outcome in ("ok", "info", "open")


def _check_not_early(operations: Sequence[Operation], consul: Sequence[float] | None) -> None:
    """Check that no session is reported as unknown while it is guaranteed to be alive."""
    rejections = [
        operation
        for operation in operations
        if operation.f in ("renew", "acquire") and operation.detail == "unknown session"
    ]
    for operation in rejections:
        if any(0 <= operation.end - start <= AFTER_START_S for start in consul or ()):
            continue
        before = [other for other in operations if other.session == operation.session and other.end < operation.begin]
        if consul is not None:
            before = _without_late_renewals(before)
        session = _collect_sessions(before).get(operation.session)
        end_requests = [
            other for other in operations
            if other.f == "destroy" and other.session == operation.session and other.begin < operation.end
        ]  # fmt: skip
        if session is not None and not end_requests and operation.end < session.sure_until:
            raise Violation(f"P10 session ended early: {operation}, alive until {session.sure_until:.3f} at least")


def _without_late_renewals(operations: Sequence[Operation]) -> list[Operation]:
    """Filter out a session's renewals that may have raced with its expiry, two TTLs after the previous renewal."""
    remaining: list[Operation] = []
    touched_at, ttl_s = math.inf, 0.0
    for operation in sorted(operations, key=lambda event: event.begin):
        if operation.f == "renew" and operation.outcome == "ok" and operation.end >= touched_at + 2 * ttl_s:
            continue
        if operation.f == "session" and operation.outcome == "ok":
            ttl_s = Terms.of(operation.detail).ttl_s
        if operation.f in ("session", "renew") and operation.outcome == "ok":
            touched_at = operation.begin
        remaining.append(operation)
    return remaining


def _check_key(
    operations: Sequence[Operation], sessions: dict[str, _Session], start_times: Sequence[float], *, races: bool
) -> None:
    acquisitions = [operation for operation in operations if operation.f == "acquire" and operation.outcome == "ok"]
    releases = [operation for operation in operations if operation.f in FREEING and _may_have_happened(operation)]
    for acquisition in acquisitions:
        session = sessions.get(acquisition.session)
        if session is None:
            continue
        until = session.sure_until
        given_up = min(
            (operation.begin for operation in releases if _may_free(operation, acquisition)), default=math.inf
        )
        # Whichever came first freed the lock. The lock delay applies only if that was the end of the session.
        held_until, blocked_until = min(until, given_up), min(until + session.terms.delay_s, given_up)
        for other in operations:
            if other.begin < acquisition.end or other.session == acquisition.session:
                continue
            if other.f == "get" and other.outcome == "ok" and other.end < held_until and other.detail[:4] != "wait":
                raise Violation(f"I12 holder unknown: {other}, though {acquisition} holds until {held_until:.3f}")
            if other.f != "acquire" or other.outcome != "ok" or other.end >= blocked_until:
                continue
            if other.end < held_until:
                raise Violation(f"I12 two holders: {other}, though {acquisition} holds until {held_until:.3f}")
            if races and other.begin < session.told_of_end:
                continue
            if not any(acquisition.end <= start <= other.end for start in start_times):
                raise Violation(f"I12 lock delay: {other}, blocked until {blocked_until:.3f} by {acquisition}")


def _may_free(freeing: Operation, acquisition: Operation) -> bool:
    """Return whether `freeing` may have freed the acquired lock. An unknown outcome can still take effect later."""
    is_relevant = freeing.f == "delete" or freeing.session == acquisition.session
    return is_relevant and (freeing.outcome != "ok" or freeing.end > acquisition.begin)


def _check_fencing(operations: Sequence[Operation], sessions: Mapping[str, _Session]) -> None:
    """Check the LockIndex of keys that were never deleted.

    It must never decrease, must increase with each new holder, and must not exceed the number of acquire attempts.
    """
    if any(operation.f == "delete" for operation in operations):
        return
    if any(operation.session in sessions and sessions[operation.session].terms.deletes for operation in operations):
        return
    attempt_times = sorted(
        operation.begin for operation in operations if operation.f == "acquire" and operation.outcome in ("ok", "info")
    )
    holders = {
        operation.session
        for operation in operations
        if operation.f == "acquire" and operation.outcome in ("ok", "info")
    }
    reads = [
        operation
        for operation in operations
        if operation.f == "get" and operation.outcome == "ok" and operation.read is not None
    ]
    reads.sort(key=lambda operation: operation.end)
    for number, read in enumerate(reads):
        if read.lock_index > sum(begin < read.end for begin in attempt_times):
            raise Violation(f"I12 LockIndex {read.lock_index} of {len(attempt_times)} acquisitions: {read}")
        if read.session and read.session not in holders:
            raise Violation(f"I12 holder who never asked: {read}")
        before = [other for other in reads[:number] if other.end < read.begin]
        for earlier in before:
            index_grew = read.lock_index > earlier.lock_index
            holder_changed = bool(read.session and earlier.session) and read.session != earlier.session
            if read.lock_index < earlier.lock_index or (holder_changed and not index_grew):
                raise Violation(f"I12 LockIndex does not grow: {read} after {earlier}")
