"""Anti-entropy: schedules and runs the syncs of the agent's local services and checks to the catalog.

A full sync compares everything and then writes the differences. It runs at startup, every minute (less often in a large
cluster), soon after a server appears or a snapshot is restored, and about 15 s after any sync fails. A partial sync
writes only the known differences. It runs immediately after a change, regardless of what else is scheduled.

A caller can wait for the sync that includes its change (`wait_synced`), so that its next catalog read shows the change.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from itertools import batched, groupby

from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.agent.services.local import CheckEntry, LocalState, ServiceEntry, SyncRequest
from pyconsul_agent.aio.defects import log_defect
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.supervisor import is_cancelling
from pyconsul_agent.aio.tasks import run_all
from pyconsul_agent.aio.timeouts import timeout, timeout_at
from pyconsul_agent.errors import (
    ConsulError,
    Disconnected,
    NoServers,
    NotRegistered,
    QuotaExceeded,
    Refused,
    RPCError,
    UnknownMethod,
    UnknownToken,
    Unsent,
)
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.catalog import Node, NodeService
from pyconsul_agent.structs.methods import (
    CATALOG_DEREGISTER,
    CATALOG_NODE_SERVICE_LIST,
    CATALOG_NODE_SERVICES,
    CATALOG_REGISTER,
    HEALTH_NODE_CHECKS,
)
from pyconsul_agent.structs.observations import OWN_NODE_KEY
from pyconsul_agent.structs.requests import DeregisterRequest, NodeSpecificRequest, RegisterRequest
from pyconsul_agent.wire.netrpc import strip_error_prefixes

INTERVAL_S = 60.0
SERVER_UP_STAGGER_S = 3.0
RETRY_S = 15.0
RETRY_MIN_S = 2.0
"""The retry delay after the first failed sync. It doubles with each further failure.

It is short because an agent that replaces another only has to wait a few seconds for its node name to become free.
"""
SYNC_WAIT_MAX_S = 1.0
"""The longest wait in `wait_synced`.

compat: Consul blocks each change for as long as its call to a server takes, which is 7 s without a leader.
"""
MAX_STALE_S = 2.0
SCALE_THRESHOLD = 128
CONCURRENT_WRITES_MAX = 64
"""The number of concurrent writes. They reach the leader together, so they share one disk write."""

EntryKey = tuple[str, str]
"""A kind (`service` or `check`) and an ID."""
NODE_ENTRY: EntryKey = ("the node", "")


def scale_factor(members: int) -> int:
    """Return the slowdown factor for a cluster's size: 1 up to 128 members, plus one for each doubling."""
    if members <= SCALE_THRESHOLD:
        return 1
    return math.ceil(math.log2(members) - math.log2(SCALE_THRESHOLD)) + 1


class AntiEntropy:
    """The task that keeps the catalog in sync. Wrap changes that belong together in `pause` and `resume`."""

    def __init__(
        self,
        state: LocalState,
        caller: RPCCaller,
        log: Log,
        random: random.Random,
        *,
        cluster_size: Callable[[], int],
        agent_token: Callable[[], str] = lambda: "",
        check_node_ownership: Callable[[], Awaitable[None]] | None = None,
        report_orphan: Callable[[str], Awaitable[bool]] | None = None,
    ) -> None:
        """Set up the task.

        `check_node_ownership` blocks until this agent may write its node's catalog entries. On a clone of another
        agent, it blocks forever. `report_orphan` is `OrphanedChecks.report`.
        """
        self._report_orphan = report_orphan
        self._check_node_ownership = check_node_ownership
        self._state = state
        self._caller = caller
        self._log = log
        self._random = random
        self._cluster_size = cluster_size
        self._agent_token = agent_token
        self._is_full_sync_due = self._is_partial_sync_due = False
        self._sync_requested = asyncio.Event()
        self._pause_count = 0
        self._next_sync_done = asyncio.Event()
        """An event that is set when the next sync to start has finished."""
        self._latest_sync_done: asyncio.Event | None = None
        """An event that is set when the sync that includes the latest change has finished."""
        self._is_stalled = self._is_leaving = False
        self.has_compared_catalog = False
        """Whether the local state has been compared with the catalog since the agent's start and the last restore.

        The first comparison reads from the leader, because a follower may not have applied its log or the snapshot yet.
        """
        self._restore_count = 0
        self._on_reported: Callable[[], None] | None = None
        """Set while the leader waits for a full sync."""
        self.on_registrations_changed: Callable[[], None] = lambda: None
        """Called when the catalog has accepted a registration, a deregistration or maintenance, but not a result."""
        self._refusals: dict[EntryKey, str] = {}
        self.is_node_denied = False
        """Whether ACLs denied the last attempt to register the node."""

    def refusals(self) -> dict[str, str]:
        """Return the servers' error for each item (`service "web"`, `its node`) whose last write was refused."""
        self._prune_refusals(lambda entry: True)
        entries = sorted(self._refusals.items(), reverse=True)
        return {f'{kind} "{name}"' if name else OWN_NODE_KEY: error for (kind, name), error in entries}

    def _prune_refusals(self, should_keep: Callable[[ServiceEntry | CheckEntry], bool]) -> None:
        """Drop the refusals of entries that no longer exist or for which `should_keep` returns False."""
        for kind, name in list(self._refusals):
            entry = self._state.services.get(name) if kind == "service" else self._state.checks.get(name)
            if name and (entry is None or not should_keep(entry)):
                del self._refusals[kind, name]

    def _record_outcome(self, write: SyncRequest, error: RPCError | None) -> None:
        """Record the outcome of a write. The checks of a refused service are not listed separately."""
        services = [("service", id_) for id_ in write.services]
        checks = [("check", id_) for id_ in write.checks]
        if error is None:
            for entry in (*services, *checks):
                self._refusals.pop(entry, None)
            if write.node:
                self._mark_node_registered()
        elif not write.is_deregistration:
            self.is_node_denied |= write.node and isinstance(error, Refused)
            is_service_refused = any(("service", self._service_of(id_)) in self._refusals for id_ in write.checks)
            entry_keys = [NODE_ENTRY] if write.node else services or ([] if is_service_refused else checks)
            self._refusals.update(dict.fromkeys(entry_keys, strip_error_prefixes(str(error))))

    def _service_of(self, check_id: str) -> str:
        return check.service_id if (check := self._state.check(check_id)) else ""

    def _mark_node_registered(self) -> None:
        self._refusals.pop(NODE_ENTRY, None)
        self.is_node_denied = False

    def changed(self) -> None:
        """Schedule a partial sync after a local change."""
        self._latest_sync_done = self._next_sync_done
        self._request_partial_sync()

    async def wait_synced(self) -> None:
        """Wait until all pending changes have been written to the catalog or have failed.

        After a timeout, later calls return immediately until a sync succeeds.
        """
        sync_done = self._latest_sync_done
        if sync_done is None or sync_done.is_set() or self._is_stalled:
            return
        try:
            async with timeout(SYNC_WAIT_MAX_S):
                await sync_done.wait()
        except TimeoutError:
            self._is_stalled = not sync_done.is_set()

    def on_server_joined(self) -> None:
        """Schedule a full sync, because a server that has just joined may not know this node."""
        self._request_full_sync()

    def sync_now(self, on_done: Callable[[], None]) -> None:
        """Start a full sync against the leader's catalog at once, and call `on_done` after it."""
        self._on_reported = on_done
        self._request_full_sync()

    def on_restored(self) -> None:
        """Schedule a full sync, because the catalog now lists the services that this node had in the snapshot."""
        self.has_compared_catalog = False
        self._restore_count += 1
        self._request_full_sync()

    def tokens_changed(self) -> None:
        """Schedule a full sync, because the new tokens may allow writes that were refused."""
        self._request_full_sync()

    def note_leaving(self) -> None:
        """Record that the agent is leaving, so it registers nothing more, and rejected writes are expected.

        The servers remove the node, and a later registration would recreate it without its gossip check.
        """
        self._is_leaving = True

    def pause(self) -> None:
        """Suspend writes until `resume` is called. Calls can be nested."""
        self._pause_count += 1

    def resume(self) -> None:
        """Undo one `pause`. Undoing the last one starts a partial sync."""
        assert self._pause_count > 0
        self._pause_count -= 1
        if not self._pause_count:
            self._request_partial_sync()

    def _request_partial_sync(self) -> None:
        self._is_partial_sync_due = True
        self._sync_requested.set()

    def _request_full_sync(self) -> None:
        self._is_full_sync_due = True
        self._sync_requested.set()

    async def run(self) -> None:
        """Sync until cancelled."""
        delay_s = 0.0
        failures = 0
        while True:
            if delay_s:
                await self._run_partial_syncs(delay_s)
            if self._pause_count:
                delay_s = RETRY_S + self._stagger(RETRY_S)
                continue
            try:
                with self._track_sync():
                    await self._sync_full()
            except ConsulError as error:
                if not self._is_joining(error):
                    self._log.event("sync_failed", error=str(error))
                delay_s, failures = backoff_s(failures, RETRY_MIN_S, RETRY_S), failures + 1
                delay_s += self._stagger(delay_s)
            else:
                delay_s = INTERVAL_S + self._stagger(INTERVAL_S)
                failures = 0

    @contextmanager
    def _track_sync(self) -> Iterator[None]:
        """Wrap one sync. On exit, wake the callers that wait for changes made before it began."""
        sync_done, self._next_sync_done = self._next_sync_done, asyncio.Event()
        try:
            yield
            self._is_stalled = False
        finally:
            sync_done.set()

    def _stagger(self, seconds: float) -> float:
        return self._random.uniform(0, seconds * scale_factor(self._cluster_size()))

    async def _run_partial_syncs(self, delay_s: float) -> None:
        """Run partial syncs on demand until `delay_s` has elapsed or a full sync is due."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + delay_s
        while loop.time() < deadline:
            try:
                async with timeout_at(deadline):
                    await self._sync_requested.wait()
            except TimeoutError:
                return
            self._sync_requested.clear()
            if self._is_full_sync_due:
                self._is_full_sync_due = False
                if self._is_sync_urgent():
                    return
                # Stagger the sync, because all agents learn of a new server at the same time.
                deadline = min(deadline, loop.time() + self._stagger(SERVER_UP_STAGGER_S))
            if self._is_partial_sync_due:
                self._is_partial_sync_due = False
                if not self._pause_count and not await self._sync_changes():
                    deadline = min(deadline, loop.time() + self._stagger(RETRY_S))

    def _is_sync_urgent(self) -> bool:
        """Return whether the catalog may still have the results from before this agent's start or absence."""
        is_first_sync = not self.has_compared_catalog and not self._restore_count
        return is_first_sync or self._on_reported is not None

    async def _sync_changes(self) -> bool:
        """Write the known differences, and return whether the sync succeeded."""
        try:
            with self._track_sync():
                await (self._sync_full() if self._state.must_compare else self._write())
        except ConsulError as error:
            if not self._is_joining(error):
                self._log.error("failed to sync changes", error=str(error))
            if isinstance(error, NotRegistered):  # the check's service was removed from the catalog
                self._request_full_sync()
            return False
        return True

    def _is_joining(self, error: ConsulError) -> bool:
        """Return whether the error only means that the client has not joined yet. A failed join is logged elsewhere."""
        return isinstance(error, NoServers) and not self.has_compared_catalog

    async def _sync_full(self) -> None:
        self._is_partial_sync_due = False
        restore_count = self._restore_count
        on_reported = self._on_reported
        request = NodeSpecificRequest(
            datacenter=self._state.node.datacenter,
            node=self._state.node.name,
            token=self._agent_token(),
            # A follower may still have the tags from before this agent's last write, which look like an override.
            allow_stale=self.has_compared_catalog and on_reported is None and not self._state.must_compare,
            max_stale_duration=duration(MAX_STALE_S),
        )
        node, services = await self._remote_services(request)
        checks = (await self._caller.call(HEALTH_NODE_CHECKS, request)).health_checks or ()
        if self._restore_count and not self.has_compared_catalog:
            self._state.prefer_local_tags()
        self._state.compare(node, services, checks)
        # Replies that were requested before a restore say nothing about the restored catalog.
        self.has_compared_catalog = self._restore_count == restore_count
        self._prune_refusals(lambda entry: not entry.in_sync)
        if self._state.node_in_sync:
            self._mark_node_registered()
        await self._write(is_full=True)
        if on_reported is not None and on_reported is self._on_reported:
            self._on_reported = None
            on_reported()

    async def _remote_services(self, request: NodeSpecificRequest) -> tuple[Node | None, list[NodeService]]:
        try:
            service_list = (await self._caller.call(CATALOG_NODE_SERVICE_LIST, request)).node_services
        except UnknownMethod:
            # compat: servers before 1.7 know only the map form
            service_map = (await self._caller.call(CATALOG_NODE_SERVICES, request)).node_services
            if service_map is None:
                return (None, [])
            return (service_map.node, list((service_map.services or {}).values()))
        return service_list.node, list(service_list.services or ())

    async def _write(self, *, is_full: bool = False) -> None:
        """Write the node, then services, then checks, because each depends on the ones before.

        Writes of the same kind are sent concurrently. A refused service does not block the other services and their
        checks: its error is raised at the end.
        """
        failures: list[tuple[SyncRequest, RPCError]] = []
        skipped_writes: list[tuple[SyncRequest, RPCError]] = []  # these say nothing about the servers' reachability

        async def attempt(write: SyncRequest) -> None:
            try:
                await self._write_one(write, is_full)
            except QuotaExceeded as error:  # health updates of the registered services must still be sent
                self._record_outcome(write, error)
                skipped_writes.append((write, error))
            except RPCError as error:
                if type(error) is RPCError:
                    self._record_outcome(write, error)
                may_be_entry_specific = type(error) is RPCError or isinstance(
                    error, NotRegistered | Unsent | Disconnected
                )
                if write.node or not may_be_entry_specific:  # the remaining writes would fail too
                    raise
                failures.append((write, error))
            except Exception as error:  # last-resort handler for one service or check
                if write.node or isinstance(error, ConsulError) or is_cancelling():
                    raise
                log_defect(self._log, "cannot sync a service or check", error, write=_describe_write(write))
                refusal = RPCError("this agent cannot send it because of an internal error; see its log")
                self._record_outcome(write, refusal)
                skipped_writes.append((write, refusal))

        for _, kind in groupby(self._state.plan(), lambda write: (write.node, bool(write.services))):
            writes = list(kind)
            for some_writes in batched(writes, CONCURRENT_WRITES_MAX, strict=False):
                prior_failure_count = len(failures)
                await run_all([attempt(write) for write in some_writes])
                # A whole batch failed, so the servers are probably unreachable.
                if len(failures) - prior_failure_count == CONCURRENT_WRITES_MAX:
                    break
        if skipped_writes or failures:
            write, error = (skipped_writes or failures)[0]
            self._log.warn("Registration failed", write=_describe_write(write), error=str(error))
            raise error

    async def _write_one(self, write: SyncRequest, is_full: bool) -> None:
        if self._is_leaving and not write.is_deregistration:
            return
        try:
            await self._send_write(write)
        except Refused as error:
            self._state.accept_denial(write)
            if self._is_leaving:
                self._log.debug("Registration refused while leaving", write=_describe_write(write), error=str(error))
                return
            if not is_full and self._may_lack_node(write, error):
                self._request_full_sync()
            is_reported = isinstance(error, UnknownToken) and await self._report_orphans(write)
            self._record_outcome(write, None if is_reported else error)
            # A scheduler logs out a token just before it removes the service. If the service remains, the next full
            # sync logs a warning.
            log_method = self._log.info if isinstance(error, UnknownToken) and not is_full else self._log.warn
            log_method("Registration blocked by ACLs", write=_describe_write(write), error=str(error))
            return
        except NotRegistered:
            if not write.is_deregistration:
                raise
        if write.services or write.is_deregistration or write.adds_check:
            self.on_registrations_changed()
        self._state.mark_synced(write)
        self._record_outcome(write, None)
        self._log_synced(write)

    async def _report_orphans(self, write: SyncRequest) -> bool:
        """Report the statuses in a write whose token was deleted. Return whether discovery lacks nothing of it."""
        if self._report_orphan is None or write.node or write.is_deregistration:
            return False
        results = [await self._report_orphan(check_id) for check_id in write.checks]
        return all(results) and not write.services

    def _may_lack_node(self, write: SyncRequest, error: Refused) -> bool:
        """Return whether a new refusal may mean that the servers have removed the node, which a full sync would fix.

        That happens after a restore, or when the leader applies an agent's leave only after its restart. A write to
        a missing node needs `node:write`, and its refusal reads like that of a token without rights to the service.
        """
        if write.node or write.is_deregistration or isinstance(error, UnknownToken):
            return False
        services = {*write.services, *map(self._service_of, write.checks)}
        entries = [*(("service", id_) for id_ in services), *(("check", id_) for id_ in write.checks)]
        return not any(entry in self._refusals for entry in entries)

    async def _send_write(self, write: SyncRequest) -> None:
        if self._check_node_ownership is not None:
            await self._check_node_ownership()
        if isinstance(write.request, DeregisterRequest):
            await self._deregister(write.request)
        else:
            await self._register(write.request, is_for_node=write.node)

    async def _register(self, request: RegisterRequest, *, is_for_node: bool) -> None:
        """Send a registration. If neither its token nor the agent's may update the node, leave the node as it is.

        While the node is out of sync, the write of a service or check updates it too, which needs `node:write`.
        """
        try:
            await self._caller.call(CATALOG_REGISTER, request)
        except Refused:
            if is_for_node or request.skip_node_update or not self.is_node_denied:
                raise
            await self._caller.call(CATALOG_REGISTER, replace(request, skip_node_update=True))

    async def _deregister(self, request: DeregisterRequest) -> None:
        """Deregister with the registration's token, and if that is refused, with the agent's.

        The registration's token is often deleted together with its service.
        """
        try:
            await self._caller.call(CATALOG_DEREGISTER, request)
        except Refused:
            if request.token == self._agent_token():
                raise
            await self._caller.call(CATALOG_DEREGISTER, replace(request, token=self._agent_token()))

    def _log_synced(self, write: SyncRequest) -> None:
        if write.node:
            self._log.event("synced_node")
        kind = "deregistered" if write.is_deregistration else "synced"
        for identity in write.services:
            self._log.event(f"{kind}_service", id=identity)
        for identity in write.checks:
            self._log.event(f"{kind}_check", id=identity)


def _describe_write(write: SyncRequest) -> str:
    return ",".join((*write.services, *write.checks)) or "node"
