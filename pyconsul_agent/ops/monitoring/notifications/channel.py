"""Tracks and delivers the notifications of one receiver.

The leader stores an incident before it sends the first message, and records each delivery afterwards. A leader that
fails in between leaves the row as it was, so its successor sends the same message again, with the same ID.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from pyconsul_agent.env.base import Env
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.tasks import run_all
from pyconsul_agent.env.timeouts import sleep
from pyconsul_agent.errors import ConsulError, DeliveryError
from pyconsul_agent.ops.monitoring.notifications.episodes import Episodes
from pyconsul_agent.ops.monitoring.notifications.incidents import IncidentTable
from pyconsul_agent.ops.monitoring.notifications.messages import Message, render, render_waiting
from pyconsul_agent.ops.monitoring.notifications.outbox import Outbox
from pyconsul_agent.ops.monitoring.notifications.problems import (
    describe_resolution,
    is_worse,
    problems_for_receiver,
    unconfirmed_resolutions,
)
from pyconsul_agent.ops.monitoring.problems.catalog import Detection
from pyconsul_agent.rate import TokenBucket
from pyconsul_agent.record import Record, replace
from pyconsul_agent.server.metadata_tables import INCIDENTS_MAX
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.diagnosis import Finding
from pyconsul_agent.structs.notifications import RESOLVED, SERVICE, TEST, Incident, Problem, Receiver
from pyconsul_agent.wire.go.gotime import format_time

PostMessage = Callable[[Receiver, Message], Awaitable[None]]
"""A function that posts a message to a receiver with a timeout. It raises DeliveryError."""

POLL_INTERVAL_S = 1.0
RECORD_FAILURE_PAUSE_S = 10.0
WRITE_OUTAGE_S_MIN = 15.0
"""The minimum duration of a write outage before it is reported. This is longer than an ordinary election."""
RATE_LIMITS = {"slack": (1.0, 1), "ntfy": (0.2, 10)}
"""The messages per second and the burst for each format, within the limits that Slack and ntfy document."""


class Sender(Record, kw_only=True):
    """The server that sends notifications."""

    name: str
    datacenter: str
    env: Env
    log: Log
    store: Store
    is_leading: Callable[[], bool]
    """Returns whether this server is a caught-up leader."""
    post: PostMessage


class Channel:
    """One receiver's timers, incidents and delivery."""

    def __init__(self, receiver: Receiver, sender: Sender, table: IncidentTable) -> None:
        self._sender = sender
        self._now = sender.env.clock.monotonic
        self._table = table
        self._episodes = Episodes(receiver.after_s)
        self._write_lock = asyncio.Lock()
        """Guards each read-modify-write of an incident, so that delivery and tracking do not overwrite each other."""
        self.write_outage: Incident | None = None
        """The incident for a cluster that cannot write. It cannot be stored in Raft."""
        self._error = ""
        self._detections: Sequence[Detection] = ()
        """The most recently observed problems, before the receiver's filters are applied."""
        self._paused_until = 0.0
        self._was_over_limit = False
        """Whether the last call of `record` held back a problem because of `INCIDENTS_MAX`."""
        self.set_receiver(receiver)

    def set_receiver(self, receiver: Receiver) -> None:
        """Apply a receiver's edited settings. Its timers and incidents continue."""
        self.receiver = receiver
        self._episodes.after_s = receiver.after_s
        self._rate = TokenBucket(*RATE_LIMITS.get(receiver.format, (-1.0, 0)), self._now())

    @property
    def error(self) -> str:
        """The last delivery error, as long as this server still has a message to deliver."""
        return self._error if _waiting_incidents([*self._in_memory_incidents(), *self._stored_incidents()]) else ""

    # --- tracking -----------------------------------------------------------------------------------------------------

    def observe(self, detections: Sequence[Detection], findings: Sequence[Finding]) -> None:
        """Update the notification timers with the current problems."""
        self._detections = detections
        open_problems = [incident.problem for incident in self._receiver_incidents() if not incident.resolved_at]
        unconfirmed_keys = unconfirmed_resolutions(
            self.receiver, open_problems, detections, findings, self._sender.store
        )
        self._episodes.update(
            problems_for_receiver(self.receiver, detections), open_problems, self._now(), unconfirmed_keys
        )

    def track_write_outage(self, problem: Problem | None, lasted_s: float, *, is_reporter: bool) -> None:
        """Open or resolve the incident about a cluster that cannot write. `problem` is None while it can."""
        incident = self.write_outage
        if problem is None:
            if incident is not None and not incident.resolved_at:
                self.write_outage = replace(
                    incident, resolved_at=self._timestamp_ago(), resolution="The cluster has a working leader again."
                )
        elif incident is None and is_reporter and lasted_s >= max(self.receiver.after_s, WRITE_OUTAGE_S_MIN):
            self.write_outage = self._new_incident(problem, lasted_s)

    async def record(self) -> None:
        """As the leader, open, escalate and resolve incidents. Raises ConsulError."""
        async with self._write_lock:
            for incident in self._receiver_incidents():
                owned_incident = incident.owned_by(self.receiver)
                if (
                    new_incident := owned_incident if incident.resolved_at else self._updated_incident(owned_incident)
                ) != incident:
                    await self._table.put(self.receiver, new_incident)
            open_keys = {incident.problem.key for incident in self._receiver_incidents() if not incident.resolved_at}
            is_over_limit = False
            for episode in self._episodes.due():
                problem = episode.detection.problem
                if problem.key in open_keys:
                    continue
                if len(self._receiver_incidents()) < INCIDENTS_MAX:
                    await self._table.put(self.receiver, self._new_incident(problem, self._now() - episode.bad_since))
                else:
                    is_over_limit = True
            if is_over_limit and not self._was_over_limit:
                self._sender.log.warn(
                    "the receiver has too many open incidents, so new problems are not sent; run `status` to see them",
                    receiver=self.receiver.label,
                    limit=INCIDENTS_MAX,
                )
            self._was_over_limit = is_over_limit

    def _updated_incident(self, incident: Incident) -> Incident:
        """Return an open incident as it should be stored now."""
        stored_problem = incident.problem
        current = self._episodes.current(stored_problem.key)
        if current is None:
            if not self._episodes.is_resolved(stored_problem.key, self._now()):
                return incident
            resolution = describe_resolution(stored_problem, self._detections, self._sender.store)
            return replace(incident, resolved_at=self._timestamp_ago(), resolution=resolution)
        if is_worse(current.severity, stored_problem.severity):
            return replace(incident, problem=current)
        if stored_problem.down is None:  # 0.4.0 did not store which services were down
            return replace(incident, problem=replace(stored_problem, down=current.down))
        if self._episodes.lasting_outages(stored_problem.key) - set(stored_problem.down):
            return replace(incident, problem=current, updates=incident.updates + 1)
        if stored_problem.kind == current.kind == SERVICE and not self._episodes.recent_outages(stored_problem.key):
            return replace(incident, problem=replace(stored_problem, down=()))  # so that its next total outage is sent
        return incident

    def _receiver_incidents(self) -> list[Incident]:
        return self._table.for_receiver(self.receiver)

    def _find_incident(self, incident_id: str) -> Incident | None:
        return next((incident for incident in self._receiver_incidents() if incident.id == incident_id), None)

    def _new_incident(self, problem: Problem, age_s: float = 0.0) -> Incident:
        return Incident(id=self._sender.env.uuid(), problem=problem, since=self._timestamp_ago(age_s))

    def _timestamp_ago(self, ago_s: float = 0.0) -> str:
        return format_time(GoTime(int(self._sender.env.clock.wall_ns() / 1e9 - ago_s)))

    # --- delivery -----------------------------------------------------------------------------------------------------

    async def send_test(self, problem: Problem) -> None:
        """Send a test message. Raises DeliveryError."""
        sender, incident = self._sender, self._new_incident(problem)
        message = render(self.receiver.format, TEST, incident, datacenter=sender.datacenter, sender=sender.name)
        await sender.post(self.receiver, message)

    async def deliver(self) -> None:
        """Deliver pending messages until cancelled.

        Recording a delivery requires a commit, so messages about stalled commits are sent from a separate loop.
        """
        await run_all([self._deliver_from(self._stored_incidents), self._deliver_from(self._in_memory_incidents)])

    async def _deliver_from(self, get_incidents: Callable[[], Sequence[Incident]]) -> None:
        outbox = Outbox()
        while True:
            pending_incidents = _waiting_incidents(get_incidents())
            if pending_incidents and self._now() >= self._paused_until and self._rate.take(self._now()):
                await self._deliver(outbox, outbox.ordered(pending_incidents))
            else:
                await sleep(POLL_INTERVAL_S)

    def _stored_incidents(self) -> Sequence[Incident]:
        return self._receiver_incidents() if self._sender.is_leading() else ()

    def _in_memory_incidents(self) -> Sequence[Incident]:
        return () if self.write_outage is None else (self.write_outage,)

    async def _deliver(self, outbox: Outbox, pending: Sequence[Incident]) -> None:
        sender = self._sender
        message, count = render_waiting(self.receiver.format, pending, datacenter=sender.datacenter, sender=sender.name)
        try:
            await sender.post(self.receiver, message)
        except DeliveryError as error:
            reason = str(error)
            if reason != self._error:
                sender.log.warn("failed to send a notification", receiver=self.receiver.label, error=reason)
            self._error, self._paused_until = reason, self._now() + error.retry_after_s
            await sleep(outbox.record_failure(pending[0], error))
            return
        self._error = ""
        outbox.record_delivery()
        try:
            for incident in pending[:count]:
                await self._mark_delivered(incident)
        except ConsulError as failure:
            sender.log.warn("failed to record a sent notification, so it will be sent again", error=str(failure))
            await sleep(RECORD_FAILURE_PAUSE_S)

    async def _mark_delivered(self, sent_incident: Incident) -> None:
        def delivered(incident: Incident) -> Incident:
            return replace(
                incident, delivered_severity=sent_incident.problem.severity, delivered_updates=sent_incident.updates
            )

        if self.write_outage is not None and self.write_outage.id == sent_incident.id:
            self.write_outage = None if sent_incident.waiting_status == RESOLVED else delivered(self.write_outage)
            return
        async with self._write_lock:
            if sent_incident.waiting_status == RESOLVED:
                await self._table.delete(sent_incident)
            elif (stored_incident := self._find_incident(sent_incident.id)) is not None:
                await self._table.put(self.receiver, delivered(stored_incident))


def _waiting_incidents(incidents: Sequence[Incident]) -> list[Incident]:
    return [incident for incident in incidents if incident.waiting_status]
