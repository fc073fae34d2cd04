"""`Table`, a cached read that is kept up to date by a stale-read watch and remains usable during outages."""

from __future__ import annotations

import math
import random
from typing import Any

from pyconsul_agent.api.balancing.discovery import Destinations
from pyconsul_agent.api.balancing.seen_changes import SEEN_CHANGES
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.calls import PARSE_ERRORS, Call, read_call
from pyconsul_agent.api.errors import PermissionDenied, RequestFailed, RequestTimeout, is_passing
from pyconsul_agent.api.local_copy import LocalCopy
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.transport import CONNECT_TIMEOUT_S, JITTER, Reply
from pyconsul_agent.api.watching import PAUSE_S, POLL_S, WAIT_S, longest_wait_s, wait_text
from pyconsul_agent.primitives.backoff import backoff_s

USABLE_IN_OUTAGE_S = 3600.0
"""How long a cached result remains usable after Consul's last response."""
IDLE_TIMEOUT_S = 600.0
"""How long a table can go unused before its watch stops."""
BLOCKING_TIMEOUT_S = WAIT_S * JITTER + CONNECT_TIMEOUT_S
"""The longest timeout of a blocking query."""
BACKOFF_S_MAX = 5.0
LEADER_READ_TIMEOUT_S = 1.0
"""The timeout for a read from the leader. It also applies to other servers if there is a cached result to use."""
LEADER_CHECK_INTERVAL_S = 30.0
"""The minimum time between a watch's checks for a leader. It is longer than an ordinary election."""
EMPTY_READS_MAX = 5
"""How many requests per second may query Consul again while the table is empty."""
POLL_INTERVAL_S = 0.01
"""How often a request polls while it waits for another request to finish refreshing the table."""


class _LeaderCheck:
    """Logs when the server behind a service's watch has had no leader for a while, and when it has one again.

    This needs a request of its own: with streaming, blocking health queries always report that no leader is known.
    """

    def __init__(self, service: str, datacenter: str, now: float) -> None:
        self._service = service
        self._call = read_call("/v1/status/leader", bool, {"stale": True}, {"dc": datacenter})
        self._checked_at = now
        self._had_leader = True
        self._has_warned = False

    async def run_if_due(self, caller: Caller) -> None:
        """Ask for the leader, and warn if the previous check found none either."""
        if caller.now() - self._checked_at < LEADER_CHECK_INTERVAL_S:
            return
        self._checked_at = caller.now()
        try:
            has_leader = self._call.result(await caller.send("GET", self._call.target(), b"", CONNECT_TIMEOUT_S))
        except RequestFailed as error:  # if this is an outage, the watch fails too and reports it
            LOG.debug("cannot tell whether the instances of %s are up to date: %s", self._service, error)
            return
        if has_leader and self._has_warned:
            self._has_warned = False
            LOG.info("the server that lists the instances of %s has a leader again", self._service)
        elif not (has_leader or self._had_leader or self._has_warned):
            self._has_warned = True
            LOG.warning(
                "the instances of %s may be out of date, because the server that lists them has no leader: "
                "check the Consul servers",
                self._service,
            )
        self._had_leader = has_leader


class Table[T]:
    """The cached result of a read. Tasks and threads share it without a lock; at worst they duplicate a read."""

    def __init__(self, call: Call[T], service: str = "", local_copy: LocalCopy | None = None) -> None:
        """Create an empty table. `local_copy` is the file through which a web server's workers share the instances."""
        self._call = call
        self._service = service
        self._local_copy = local_copy
        self._value: T | None = None
        self.is_filtered: bool | None = False
        self._watch_owner: dict[str, object] = {}
        """Identifies the owner of the watch. It is a dict so that `setdefault` lets only one thread claim it."""
        self._is_watch_healthy = False
        """Whether the watch is working and would report a change."""
        self._last_error: RequestFailed | None = None
        """The error from the last read, or None if it succeeded."""
        self._index = self._store_count = self._refresh_count = self._seen = self._empty_read_count = (
            self._empty_read_second
        ) = 0
        self._confirmed_at = self._used_at = self._reading_until = -math.inf
        self._has_warned = False

    def start_from(self, previous: Table[T]) -> None:
        """Use the parent process's cached result as a fallback in case Consul does not respond."""
        if self._value is None:
            self._value = previous._value
            self._confirmed_at = previous._confirmed_at
            self.is_filtered = previous.is_filtered

    # --- requests --------------------------------------------------------------------------------------------------

    async def value(self, caller: Caller, end: float) -> T:
        """Return the cached result, refreshing it if necessary before the deadline `end`. Raises ConsulError."""
        now = caller.now()
        latest_change = SEEN_CHANGES.latest
        self._used_at = now
        if self._may_be_stale(now, latest_change):
            refresh_count = self._refresh_count
            while (now := caller.now()) < min(self._reading_until, end):
                await caller.pause(POLL_INTERVAL_S)
            is_settled = self._refresh_count != refresh_count and (
                self._seen >= latest_change or self._last_error is not None
            )
            if now < end and not is_settled:
                await self._refresh(caller, end)
        if (
            self._value is None
            or now - self._confirmed_at >= USABLE_IN_OUTAGE_S
            or (self._last_error is not None and not self._value)
        ):
            raise self._error()
        return self._value

    def _may_be_stale(self, now: float, latest_change: int) -> bool:
        if self._value is None or not self._watch_owner or now - self._confirmed_at >= USABLE_IN_OUTAGE_S:
            return True
        if self._seen != latest_change:
            datacenter, peer = (str(self._call.query.get(name) or "") for name in ("dc", "peer"))
            if SEEN_CHANGES.outdates(self._seen, self._service, datacenter, self._index, peer):
                return True
            self._seen = latest_change
        if self._last_error is None and (not self._is_watch_healthy or now - self._confirmed_at > BLOCKING_TIMEOUT_S):
            return True  # a response can be overdue if the process was suspended
        if self._value:
            return False  # during an outage, leave it to the watch to detect recovery
        if self._empty_read_second != int(now):
            self._empty_read_second = int(now)
            self._empty_read_count = 0
        self._empty_read_count += 1
        return self._empty_read_count <= EMPTY_READS_MAX

    async def _refresh(self, caller: Caller, end: float) -> None:
        """Refresh the result from the leader, which has every acknowledged write, or failing that from any server."""
        now = caller.now()
        latest_change = SEEN_CHANGES.latest
        if not self._index and self._last_error is None:
            self._load_shared(now)
        if self._value is not None and now - self._confirmed_at < USABLE_IN_OUTAGE_S:
            end = min(end, now + 2 * LEADER_READ_TIMEOUT_S)
        self._reading_until = min(end, now + CONNECT_TIMEOUT_S)
        try:
            try:
                await self._read(caller, min(LEADER_READ_TIMEOUT_S, (end - now) / 2))
            except RequestFailed as error:
                if not is_passing(error):
                    raise
                await self._read(caller, None if end == math.inf else max(end - caller.now(), 0), stale=True)
        except RequestFailed as error:
            self._record_failure(error)
        finally:
            self._reading_until = -math.inf
        self._seen = latest_change
        self._refresh_count = self._refresh_count + 1

    def _error(self) -> RequestFailed:
        """Return a copy of the last error, because raising the same exception repeatedly accumulates tracebacks."""
        failure = self._last_error or RequestTimeout(f"Consul did not respond to {self._call.path} in time")
        error: RequestFailed = type(failure)(*failure.args)
        vars(error).update(vars(failure))
        error.__cause__ = failure.__cause__
        return error

    # --- the watch -------------------------------------------------------------------------------------------------

    def wants_watch(self) -> bool:
        """Return whether the table has a result but no watch to keep it up to date."""
        return not self._watch_owner and self._value is not None

    def claim(self, claim: object) -> bool:
        """Claim the right to run `follow`. Returns False if the table already has a watcher."""
        if self._watch_owner.setdefault("claim", claim) is not claim:
            return False
        self._is_watch_healthy = self._last_error is None
        return True

    def release(self, claim: object) -> None:
        """Give up the claim, so that the table's next user starts a watch. This is idempotent."""
        if self._watch_owner.get("claim") is claim:
            self._watch_owner.clear()

    async def follow(self, caller: Caller) -> None:
        """Keep the table up to date until it is no longer used or the token is denied.

        Raises ConsulError if the client is closed.
        """
        failures = 0
        index = self._index if self._is_watch_healthy else 0
        wait_s = longest_wait_s(caller)
        leader_check = _LeaderCheck(self._service, str(self._call.query.get("dc") or ""), caller.now())
        while (started_at := caller.now()) - self._used_at < IDLE_TIMEOUT_S:
            timeout_s = CONNECT_TIMEOUT_S + (wait_s * JITTER if index else 0)
            try:
                new_index = await self._read(caller, timeout_s, index=index, stale=True)
            except RequestFailed as error:
                self._is_watch_healthy = False
                self._record_failure(error)
                if self._value is None:
                    return
                await caller.pause(backoff_s(failures, PAUSE_S, BACKOFF_S_MAX) * random.uniform(0.5, 1))  # noqa: S311
                failures += 1
                index = 0  # Consul may come back with a lower index
                continue
            self._is_watch_healthy = True
            waited_s = caller.now() - started_at
            if index or not new_index:  # with streaming, plain reads can succeed while every blocking query fails
                failures = 0
                self._note_recovery()
            if self._service:
                await leader_check.run_if_due(caller)
            if not new_index:  # the endpoint does not support blocking queries
                await caller.pause(WAIT_S)
            elif new_index == index and waited_s < POLL_S:  # Consul did not wait
                await caller.pause(POLL_S)
            # A snapshot restore ends the wait early with the old result, and the new index may be lower.
            index = 0 if new_index == index and waited_s < wait_s - POLL_S else self._index

    async def _read(self, caller: Caller, limit_s: float | None, *, index: int = 0, stale: bool = False) -> int:
        """Fetch and store the result, and return the response's index. Raises ConsulError."""
        store_count = self._store_count
        started_at = caller.now()
        target = self._call.target(
            stale=stale, index=index or "", wait=wait_text(longest_wait_s(caller)) if index else ""
        )
        reply = await caller.send("GET", target, b"", limit_s)
        value = self._call.result(reply)
        if self._store_count != store_count and reply.index <= max(self._index, index):
            self._mark_fresh(caller.now())  # a concurrent read stored the same or a newer result
        elif stale and reply.index < self._index:  # the server is lagging or the index was reset; ask the leader
            return await self._read(
                caller,
                min(CONNECT_TIMEOUT_S, max(started_at + (limit_s or math.inf) - caller.now(), LEADER_READ_TIMEOUT_S)),
            )
        else:
            self._store(value, reply, caller.now())
        return reply.index

    def _store(self, value: Any, reply: Reply, now: float) -> None:
        if isinstance(self._value, Destinations):
            value.inherit(self._value)
        self._mark_fresh(now)
        self._value, self._index, self.is_filtered = value, reply.index, reply.is_filtered
        self._store_count += 1
        if self._local_copy is not None and isinstance(value, Destinations):
            self._local_copy.save(value.weighted_pairs())

    def _load_shared(self, now: float) -> None:
        """Use another worker's cached result as a fallback, if it is newer than this table's result."""
        saved_copy = None if self._local_copy is None else self._local_copy.load()
        if saved_copy is None:
            return
        rows, age_s = saved_copy
        try:
            weighted_addresses = [((str(host), int(port)), int(weight)) for (host, port), weight in rows]
        except PARSE_ERRORS as error:
            LOG.warning("the saved instances of %s are damaged: %s", self._service, error)
            return
        if now - age_s > self._confirmed_at:
            destinations: Any = Destinations(weighted_addresses, is_ordered=bool(self._call.query.get("near")))
            self._value, self._confirmed_at = destinations, now - age_s

    def _mark_fresh(self, now: float) -> None:
        self._confirmed_at = now
        self._last_error = None

    def _note_recovery(self) -> None:
        if self._has_warned:
            self._has_warned = False
            LOG.info("the watch of %s has recovered", self._call.path)

    def _record_failure(self, error: RequestFailed) -> None:
        self._last_error = error
        if isinstance(error, PermissionDenied):  # not an outage: the token has been deleted
            self._value = None
            self._index = 0
        elif self._value and not self._has_warned:
            self._has_warned = True
            LOG.warning(
                "using the last known result of %s for up to %d minutes: %s",
                self._call.path,
                USABLE_IN_OUTAGE_S // 60,
                error,
            )
