"""Keeps a server's model of problems up to date, and serves it to commands, metrics and the notifier."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.resolved import ResolvedToken
from pyconsul_agent.acl.rules import READ
from pyconsul_agent.capabilities import Capability, servers_lacking
from pyconsul_agent.env.timeouts import sleep
from pyconsul_agent.errors import ConsulError, NothingToDismiss, PermissionDenied
from pyconsul_agent.ops.monitoring.findings.observations import ServerObserver
from pyconsul_agent.ops.monitoring.problems.catalog import CatalogProblemDetector, Detection, describe_problem
from pyconsul_agent.ops.monitoring.problems.expected import ExpectationTracker
from pyconsul_agent.record import replace
from pyconsul_agent.server.additions import MonitoredParts
from pyconsul_agent.server.endpoints.rpc_service import RPCService, rpc_handler
from pyconsul_agent.server.metadata import deleted_entry, written_entry
from pyconsul_agent.server.metadata_tables import ABSENT_MACHINES, INCIDENTS, MISSING_SERVICES, SERVER_COUNT
from pyconsul_agent.server.service_gauges import REMOVED_SERVICE_SAMPLES, SERVICES_MAX
from pyconsul_agent.state.recorder import ReplacedRow
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.diagnosis import CRITICAL, UNKNOWN
from pyconsul_agent.structs.member import MemberStatus
from pyconsul_agent.structs.methods import Empty
from pyconsul_agent.structs.notifications import (
    CLUSTER,
    NODE,
    SERVICE,
    DismissRequest,
    NotificationTest,
    NotificationTestRequest,
    Problem,
    ProblemList,
)
from pyconsul_agent.structs.requests import NodeSpecificRequest
from pyconsul_agent.wire.go.gotypes import quote

if TYPE_CHECKING:
    from pyconsul_agent.ops.monitoring.notifications.notifier import Notifier

POLL_INTERVAL_S = 1.0


class ProblemMonitor(RPCService):
    """The problems as one server sees them. Implements `server.additions.ServerMonitoring`."""

    def __init__(self, parts: MonitoredParts) -> None:
        core = parts.core
        self._name = core.config.node_name
        self.store = core.store
        self.raft = core.raft
        self.observer = ServerObserver(parts)
        self._clock = core.env.clock
        self._log = core.log
        self._member = core.lan.member
        self._is_leading = parts.is_leading
        self._introduce = parts.introduce
        self._servers = partial(core.datacenters.servers_in, core.config.datacenter)
        self._can_store = self._is_restoring = False
        self._expectations = ExpectationTracker(core.store, core.env.clock.monotonic, self._has_left)
        self._write_lock = asyncio.Lock()
        """Keeps a loss from being stored again while it is being dismissed."""
        self._gauge_labels: set[tuple[str, str]] = set()
        self._down_reads_left: dict[str, int] = {}
        self.notifier: Notifier | None = None
        """Set once notifications are configured."""
        core.store.on_commit = self._on_commit

    async def run(self) -> None:
        """Store the losses while this server is the leader, until cancelled."""
        while True:
            await sleep(POLL_INTERVAL_S)
            if self.raft.leader_id:
                self._expectations.clean_up(is_leading=self.raft.is_leader)
            try:
                async with self._write_lock:
                    await self._store_losses()
            except ConsulError as error:
                self._log.debug("failed to store the missing services and machines", error=str(error))

    async def _store_losses(self) -> None:
        """Bring the stored losses up to date, if this server may. Call it with the write lock. Raises RPCError."""
        self._can_store = self.raft.is_leader and not servers_lacking(self._servers(), Capability.SYSTEM_METADATA)
        if self.is_leading():
            await self._expectations.store(self.raft)

    def is_leading(self) -> bool:
        """Return whether this server may store losses and incidents, and send the stored ones."""
        return self._is_leading() and self._can_store and not self._is_restoring

    @asynccontextmanager
    async def restoring(self, snapshot_index: int) -> AsyncIterator[None]:
        """Wrap a restore on the leader, so that it neither revives a problem that is over nor forgets a current one."""
        async with self._write_lock:
            previous, is_older = self.store.tables, snapshot_index <= self.raft.applied_index
            self._is_restoring = True
            try:
                yield
                await self._rewrite_after_restore(
                    previous, is_own=is_older and _share_a_member(previous, self.store.tables)
                )
            finally:
                self._is_restoring = False

    async def _rewrite_after_restore(self, previous: Tables, *, is_own: bool) -> None:
        """Undo a restore's effect on the problems. Only a snapshot of another cluster can add any."""
        if servers_lacking(self._servers(), Capability.SYSTEM_METADATA):
            return
        try:
            if is_own:
                await self._expectations.mark_revived(self.raft, previous, self.raft.applied_index)
            for table in (MISSING_SERVICES, ABSENT_MACHINES, SERVER_COUNT, INCIDENTS):
                await table.write_back(self.raft, previous, self.store.tables, prune=is_own)
            for name in self._expectations.enrolled_machines():
                if not self._expectations.has_agent(name):  # it may have joined after the snapshot
                    await self._introduce(name)
        except ConsulError as error:  # the restore itself is committed
            self._log.warn("failed to keep the current problems and incidents after a restore", error=str(error))

    def detect(self) -> tuple[list[Detection], set[str]]:
        """Return the current problems, and the lowercase names of the machines that may be away."""
        catalog_detector = CatalogProblemDetector(
            self.store,
            self._expectations,
            self.notifier.listed_services() if self.notifier else (),
            is_member=lambda name: self._member(name) is not None,
        )
        detections = list(catalog_detector.detect())
        if len(self.store.tables.config_entries):
            from pyconsul_agent.ops.monitoring.problems.gateways import gateway_problems

            detections += gateway_problems(self.store.tables, self._clock.wall_ns() / 1e9)
        return detections, catalog_detector.exempt_machines

    def gauges(self) -> Iterator[tuple[str, float, Mapping[str, str]]]:
        """Yield the number of problems, and the services that are down. Call it once per metrics interval."""
        problems = [detection.problem for detection in self.detect()[0]]
        counts = Counter((problem.kind, problem.severity) for problem in problems)
        self._gauge_labels.update(counts)
        for kind, severity in sorted(self._gauge_labels):
            yield "health.problems", counts[kind, severity], {"kind": kind, "severity": severity}
        down_services = {name.lower() for problem in problems for name in problem.down or ()}
        recovered_services = {
            name: reads_left - 1
            for name, reads_left in self._down_reads_left.items()
            if reads_left and name not in down_services
        }
        countdowns = [
            *dict.fromkeys(sorted(down_services), REMOVED_SERVICE_SAMPLES).items(),
            *recovered_services.items(),
        ]
        self._down_reads_left = dict(countdowns[: SERVICES_MAX // 2])
        for name in self._down_reads_left:
            yield "health.service_down", float(name in down_services), {"service": name}

    @rpc_handler(methods.PROBLEM_LIST)
    async def list_problems(self, request: NodeSpecificRequest, *, caller: ResolvedToken) -> ProblemList:
        """Return the problems that the caller may read, critical ones first. `request.node` is the calling agent.

        Raises PermissionDenied for a token that may read no problem at all, so that it cannot cause any work.
        """
        authorizer = caller.authorizer
        if max(authorizer.nodes.highest, authorizer.services.highest, authorizer.operator, authorizer.mesh) < READ:
            raise PermissionDenied(lacks="node:read")
        is_member = authorizer.node_write(request.node) and self._member(request.node) is not None
        detections = sorted(self.detect()[0], key=lambda detection: detection.problem.severity != CRITICAL)
        visible_problems = [_readable_part(detection, authorizer, is_member=is_member) for detection in detections]
        problems = (*map(describe_problem, filter(None, visible_problems)), *self._staleness_problems())
        return ProblemList(problems=problems, hidden=visible_problems.count(None))

    def _staleness_problems(self) -> Iterator[Problem]:
        """Yield a problem if the catalog may be outdated, so that an empty list is evidence of health."""
        if servers_lacking(self._servers(), Capability.SYSTEM_METADATA):
            summary = "Problems are neither remembered nor sent to receivers while a server runs Consul before 1.9."
            yield Problem(kind=CLUSTER, severity=UNKNOWN, summary=summary, action="Upgrade or replace that server.")
        elif older_servers := servers_lacking(self._servers(), Capability.PROBLEMS):
            summary = (
                f"Missing services are not remembered while one of these servers leads: {', '.join(older_servers)}."
            )
            yield Problem(kind=CLUSTER, severity=UNKNOWN, summary=summary, action="Upgrade or replace those servers.")
        if self._expectations.is_at_limit():
            summary = "So many services are missing that the servers forget the oldest of them."
            action = "Run `pyconsul notify dismiss` for the services that are no longer needed."
            yield Problem(kind=CLUSTER, severity=UNKNOWN, summary=summary, action=action)
        if self.raft.leader_id and self.raft.has_caught_up:
            return
        cause = "has not caught up with the leader" if self.raft.leader_id else "has no leader"
        summary = f"The problems of services and machines may be outdated, because the responding server {cause}."
        yield Problem(kind=CLUSTER, severity=UNKNOWN, summary=summary, action="Run `troubleshoot` to see why.")

    @rpc_handler(methods.PROBLEM_DISMISS)
    async def dismiss(self, request: DismissRequest) -> Empty:
        """Stop expecting a missing service, or without a service, the lost servers. Raises NothingToDismiss."""
        async with self._write_lock:
            await self._store_losses()
            if not request.service:
                if not self._expectations.lost_server_count():
                    raise NothingToDismiss("the cluster does not report lost servers")
                await self._expectations.dismiss_servers(self.raft)
            elif any(loss.name.lower() == request.service.lower() for loss in self._expectations.missing_services()):
                await self._expectations.dismiss_service(self.raft, request.service)
            else:
                raise NothingToDismiss(f"the service {quote(request.service)} is not reported as missing")
        return Empty()

    @rpc_handler(methods.NOTIFICATION_TEST)
    async def test(self, request: NotificationTestRequest) -> NotificationTest:
        """Send a test message to every receiver, whatever its filters."""
        return NotificationTest(sender=self._name, results=await self.notifier.test() if self.notifier else ())

    def _on_commit(self, index: int, replaced_rows: Sequence[ReplacedRow]) -> None:
        tables = self.store.tables
        if (entry := written_entry(tables, replaced_rows)) is not None:
            self._expectations.on_metadata_stored(entry)
        elif (entry := deleted_entry(tables, replaced_rows)) is not None:
            self._expectations.on_metadata_deleted(entry)
        for table, _, _ in replaced_rows:
            if table is tables.services or table is tables.checks:
                # A server that replays its log would revive losses that were dismissed long ago.
                if self.raft.has_caught_up:
                    self._expectations.committed(index, replaced_rows)
                return

    def _has_left(self, name: str) -> bool:
        member = self._member(name)
        return member is not None and member.status in (MemberStatus.LEAVING, MemberStatus.LEFT)


def _share_a_member(first: Tables, second: Tables) -> bool:
    """Return whether the same commit registered the same agent in both states, which shows a common history."""
    node_keys = {(node.id, node.create_index) for node in first.nodes.scan() if node.id}
    return any((node.id, node.create_index) in node_keys for node in second.nodes.scan())


def _readable_part(detection: Detection, authorizer: Authorizer, *, is_member: bool) -> Problem | None:
    """Return the part of a problem that a token may read, or None. A member already knows all others from gossip."""
    problem = detection.problem
    if problem.kind == NODE:
        is_visible = is_member or authorizer.node_read(problem.name)
    elif problem.kind == SERVICE:
        is_visible = authorizer.service_read(problem.name)
    elif problem.kind == CLUSTER:
        is_visible = is_member or authorizer.operator_read()
    else:
        is_visible = authorizer.mesh_read() or authorizer.service_read_all()
    if not is_visible:
        return None
    if all(map(authorizer.node_read, detection.nodes)) and all(map(authorizer.service_read, problem.services)):
        return problem
    return replace(
        problem,
        details=(),
        services=tuple(filter(authorizer.service_read, problem.services)),
        down=tuple(filter(authorizer.service_read, problem.down or ())),
        missing=tuple(filter(authorizer.service_read, problem.missing)),
    )
