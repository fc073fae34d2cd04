"""Runs a server's notifications: one loop that looks for problems, and a channel for each receiver."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence, Set

from pyconsul_agent.capabilities import Capability, supports
from pyconsul_agent.env.tasks import TaskOwner
from pyconsul_agent.env.timeouts import sleep
from pyconsul_agent.errors import ConsulError, DeliveryError
from pyconsul_agent.ops.monitoring.notifications.channel import Channel, Sender
from pyconsul_agent.ops.monitoring.notifications.episodes import STEP_S_MAX
from pyconsul_agent.ops.monitoring.notifications.incidents import IncidentFile, IncidentTable, find_receiver
from pyconsul_agent.ops.monitoring.notifications.problems import (
    merge_findings,
    no_leader_problem,
    stalled_commits,
    with_data_loss_warning,
)
from pyconsul_agent.ops.monitoring.problems.catalog import Detection
from pyconsul_agent.record import Record
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.serf.consul import ROLE_SERVER
from pyconsul_agent.structs.diagnosis import Finding
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.structs.notifications import TEST, Problem, Receiver, ReceiverResult

POLL_INTERVAL_S = 1.0
ORPHAN_RETENTION_S = 3600.0
"""How long the leader keeps incidents for unknown receivers, in case its configuration is about to be reloaded."""


class Sources(Record, kw_only=True):
    """What the notifier observes."""

    problems: Callable[[], tuple[Sequence[Detection], Set[str]]]
    findings: Callable[[], Sequence[Finding]]
    members: Callable[[], Sequence[Member]]


class Notifier:
    """Sends notifications while this server is the leader, and reports when the cluster has no leader."""

    def __init__(self, sender: Sender, raft: RaftNode, sources: Sources, data_dir: str) -> None:
        self._sender = sender
        self._now = sender.env.clock.monotonic
        self._raft = raft
        self._sources = sources
        self._table = IncidentTable(sender.store, raft)
        self._tasks = TaskOwner(sender.log)
        self._channel_tasks: dict[Channel, asyncio.Task[None]] = {}
        self._record_task: asyncio.Task[None] | None = None
        self._write_outage_s = 0.0
        self._observed_at = self._orphans_since = self._now()
        self._tasks.start(self._track_problems(), "notification tracking")
        if data_dir:
            self._tasks.start(
                self._persist_write_outages(IncidentFile(sender.env, sender.log, data_dir)), "incident file"
            )

    def set_receivers(self, receivers: Sequence[Receiver]) -> None:
        """Replace the list of receivers. One that was only edited keeps its timers and its incidents."""
        unassigned_receivers = list(
            {(receiver.name, receiver.settings_id): receiver for receiver in receivers}.values()
        )
        self._table.set_receivers(tuple(unassigned_receivers))
        by_label = {}
        for channel in list(self._channel_tasks):
            old_receiver = channel.receiver
            if new_receiver := find_receiver(
                unassigned_receivers, old_receiver.name, old_receiver.settings_id, old_receiver.url_id
            ):
                unassigned_receivers.remove(new_receiver)
                channel.set_receiver(new_receiver)
                by_label[new_receiver.label] = channel, self._channel_tasks[channel]
            else:
                self._channel_tasks[channel].cancel()
        for receiver in unassigned_receivers:
            channel = Channel(receiver, self._sender, self._table)
            by_label[receiver.label] = channel, self._tasks.start_task(channel.deliver(), "notification delivery")
        self._channel_tasks = dict(by_label[receiver.label] for receiver in receivers if receiver.label in by_label)

    async def close(self) -> None:
        """Stop tracking and sending."""
        await self._tasks.close()

    def listed_services(self) -> list[str]:
        """Return the services that a receiver names."""
        return [name for channel in self._channel_tasks for name in channel.receiver.services]

    def failing_receivers(self) -> dict[str, str]:
        """Return the receivers that have not accepted a waiting message, with the errors."""
        return {channel.receiver.label: channel.error for channel in self._channel_tasks if channel.error}

    async def test(self) -> tuple[ReceiverResult, ...]:
        """Send a test message to every receiver, whatever its filters."""
        problem = Problem(kind=TEST, name=TEST, summary=f"This is a test message from the leader {self._sender.name}.")
        return tuple(await asyncio.gather(*(_send_test(channel, problem) for channel in self._channel_tasks)))

    async def _track_problems(self) -> None:
        raft = self._raft
        while True:
            await sleep(POLL_INTERVAL_S)
            findings = self._sources.findings()
            self._track_write_outage(findings)
            # Without a leader the catalog is not updated, and a server that is catching up has outdated state.
            if not (raft.leader_id and raft.settled and raft.has_caught_up):
                continue
            problems, excused_nodes = self._sources.problems()
            detections = merge_findings(problems, findings, excused_nodes)
            for channel in self._channel_tasks:
                channel.observe(detections, findings)
            if not self._sender.is_leading():
                self._orphans_since = self._now()
            elif self._record_task is None or self._record_task.done():
                # Record in a separate task, so that stalled commits do not stop the timers. Only one such task runs at
                # a time, because a second would duplicate the incidents that the first is still committing.
                self._record_task = self._tasks.start_task(self._record_incidents(), "notification incidents")

    def _track_write_outage(self, findings: Sequence[Finding]) -> None:
        """Track the problems that cannot be stored as incidents: a missing leader, and a leader that cannot commit."""
        if self._raft.leader_id:
            problem, is_reporter = stalled_commits(findings), self._raft.is_leader
        else:
            problem, is_reporter = no_leader_problem(self._sender.name), self._is_first_server()
        if problem is not None:
            problem = with_data_loss_warning(problem, findings)
        step_s, self._observed_at = min(self._now() - self._observed_at, STEP_S_MAX), self._now()
        self._write_outage_s = 0.0 if problem is None else self._write_outage_s + step_s
        if problem is None and not self._raft.has_caught_up:  # a restarted server has seen no commit yet
            return
        for channel in self._channel_tasks:
            channel.track_write_outage(problem, self._write_outage_s, is_reporter=is_reporter)

    async def _persist_write_outages(self, file: IncidentFile) -> None:
        """Resume the incidents that this server reported before it restarted, and then save each change."""
        for settings_id, incident in (await file.load()).items():
            channels = {channel.receiver: channel for channel in self._channel_tasks if channel.write_outage is None}
            if receiver := find_receiver(list(channels), incident.receiver_name, settings_id, incident.url_id):
                channels[receiver].write_outage = incident
        while True:
            await sleep(POLL_INTERVAL_S)
            incidents = {
                channel.receiver.settings_id: channel.write_outage.owned_by(channel.receiver)
                for channel in self._channel_tasks
                if channel.write_outage is not None
            }
            await file.save(incidents)

    def _is_first_server(self) -> bool:
        """Return whether this is the first live server by name. Only that server reports, to avoid duplicates."""
        own_name = self._sender.name
        return not any(
            member.name < own_name and member.status is MemberStatus.ALIVE and supports(member, Capability.REPORTS)
            for member in self._sources.members()
            if member.tags.get("role") == ROLE_SERVER
        )

    async def _record_incidents(self) -> None:
        try:
            for channel in list(self._channel_tasks):
                await channel.record()
            await self._delete_orphans()
        except ConsulError as error:
            self._sender.log.warn("failed to store an incident", error=str(error))

    async def _delete_orphans(self) -> None:
        orphans = self._table.for_receiver(None)
        if not orphans:
            self._orphans_since = self._now()
        elif self._now() - self._orphans_since >= ORPHAN_RETENTION_S:
            for incident in orphans:
                await self._table.delete(incident)


async def _send_test(channel: Channel, problem: Problem) -> ReceiverResult:
    try:
        await channel.send_test(problem)
    except DeliveryError as error:
        return ReceiverResult(receiver=channel.receiver.label, error=str(error))
    return ReceiverResult(receiver=channel.receiver.label)
