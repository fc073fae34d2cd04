"""Runs a server's notifications: one loop that looks for problems, and a channel for each receiver."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from pyconsul_agent.capabilities import (
    Capability,
    supports,
)
from pyconsul_agent.env.tasks import TaskOwner
from pyconsul_agent.env.timeouts import sleep
from pyconsul_agent.errors import ConsulError, DeliveryError
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.serf.consul import ROLE_SERVER
from pyconsul_agent.server.endpoints.family import Family, serves
from pyconsul_agent.server.metadata_tables import INCIDENTS
from pyconsul_agent.server.notifications.channel import Channel, Post, Sender
from pyconsul_agent.server.notifications.incidents import receiver_id
from pyconsul_agent.server.notifications.problems import current_problems, missing_leader, stalled_commits
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.diagnosis import Finding
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.structs.notifications import (
    TEST,
    NotificationTest,
    NotificationTestRequest,
    Problem,
    Receiver,
    ReceiverResult,
)

INTERVAL_S = 1.0
IDLE_INTERVAL_S = 60.0
ORPHANS_KEPT_S = 3600.0
"""How long the leader keeps incidents for unknown receivers, in case its configuration is about to be reloaded."""


class Notifier(Family):
    """Sends notifications while this server is the leader, and reports when the cluster has no leader."""

    def __init__(self, sender: Sender, raft: RaftNode, server_id: str, members: Callable[[], Sequence[Member]]) -> None:
        self._sender = sender
        self._raft = raft
        self._server_id = server_id
        self._members = members
        self._log = sender.log.named("notifications")
        self._tasks = TaskOwner(self._log)
        self._channels: dict[Channel, asyncio.Task[None]] = {}
        self._tracking: asyncio.Task[None] | None = None
        self._recording: asyncio.Task[None] | None = None
        self._working_at = self._orphans_since = sender.env.clock.monotonic()

    def use(self, receivers: Sequence[Receiver], post: Post, findings: Callable[[], Sequence[Finding]]) -> None:
        """Replace the list of receivers. Unchanged receivers keep their timers."""
        wanted = {receiver_id(receiver): receiver for receiver in receivers}.values()
        for channel in [channel for channel in self._channels if channel.receiver not in wanted]:
            self._channels.pop(channel).cancel()
        for receiver in wanted:
            if all(channel.receiver != receiver for channel in self._channels):
                channel = Channel(receiver, self._sender, self._raft, post)
                self._channels[channel] = self._tasks.start_task(channel.deliver(), "notification delivery")
        if self._tracking is not None:
            self._tracking.cancel()
        self._working_at = self._sender.env.clock.monotonic()
        self._tracking = self._tasks.start_task(self._track(findings), "notification tracking")

    async def close(self) -> None:
        """Stop tracking and sending."""
        await self._tasks.close()

    def failing_receivers(self) -> dict[str, str]:
        """Return the receivers that have not accepted a waiting message, with the errors."""
        return {channel.receiver.label: channel.error for channel in self._channels if channel.error}

    @serves(methods.NOTIFICATION_TEST)
    async def test(self, request: NotificationTestRequest) -> NotificationTest:
        """Send a test message to every receiver, whatever its filters."""
        name = self._sender.name
        problem = Problem(kind=TEST, name=TEST, summary=f"This is a test message from the leader {name}.")
        results = await asyncio.gather(*(_send_test(channel, problem) for channel in self._channels))
        return NotificationTest(sender=name, results=tuple(results))

    async def _track(self, findings: Callable[[], Sequence[Finding]]) -> None:
        while True:
            await sleep(INTERVAL_S if self._channels else IDLE_INTERVAL_S)
            self._observe_standstill(findings())
            raft = self._raft
            # Without a leader the catalog is not updated, and a server that is catching up has outdated state.
            if not (raft.leader_id and raft.settled and raft.has_caught_up):
                continue
            problems = current_problems(self._sender.store, findings()) if self._channels else ()
            for channel in self._channels:
                channel.observe(problems)
            if not self._sender.is_leading():
                self._orphans_since = self._sender.env.clock.monotonic()
            elif self._recording is None or self._recording.done():
                # Record in a separate task, so that stalled commits do not stop the timers. Only one such task runs at
                # a time, because a second would duplicate the incidents that the first is still committing.
                self._recording = self._tasks.start_task(self._record(), "notification incidents")

    def _observe_standstill(self, findings: Sequence[Finding]) -> None:
        """Track the problems that cannot be stored as incidents: a missing leader, and a leader that cannot commit."""
        now = self._sender.env.clock.monotonic()
        if self._raft.leader_id:
            problem, is_reporter = stalled_commits(findings), self._raft.leader_id == self._server_id
        else:
            problem, is_reporter = missing_leader(self._sender.name), self._is_first_server()
        if problem is None:
            self._working_at = now
        for channel in self._channels:
            channel.observe_standstill(problem, now - self._working_at, is_reporter=is_reporter)

    def _is_first_server(self) -> bool:
        """Return whether this is the first live server by name. Only that server reports, to avoid duplicates."""
        own_name = self._sender.name
        return not any(
            member.name < own_name and member.status is MemberStatus.ALIVE and supports(member, Capability.REPORTS)
            for member in self._members()
            if member.tags.get("role") == ROLE_SERVER
        )

    async def _record(self) -> None:
        try:
            for channel in list(self._channels):
                await channel.record()
            await self._delete_orphans()
        except ConsulError as error:
            self._log.warn("failed to store an incident", error=str(error))

    async def _delete_orphans(self) -> None:
        now = self._sender.env.clock.monotonic()
        known = tuple(channel.rows.id_prefix for channel in self._channels)
        orphans = [row_id for row_id in INCIDENTS.ids(self._sender.store.tables) if not row_id.startswith(known)]
        if not orphans:
            self._orphans_since = now
        elif now - self._orphans_since >= ORPHANS_KEPT_S:
            for row_id in orphans:
                await INCIDENTS.delete(self._raft, row_id)


async def _send_test(channel: Channel, problem: Problem) -> ReceiverResult:
    try:
        await channel.send(TEST, channel.new_incident(problem))
    except DeliveryError as error:
        return ReceiverResult(receiver=channel.receiver.label, error=str(error))
    return ReceiverResult(receiver=channel.receiver.label)
