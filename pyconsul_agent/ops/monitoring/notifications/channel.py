"""Tracks and delivers the notifications of one receiver.

The leader stores an incident before it sends the first message, and records each delivery afterwards. A leader that
fails in between leaves the row as it was, so its successor sends the same message again, with the same ID.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.aio.tasks import run_until_first_done
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import ConsulError, DeliveryError
from pyconsul_agent.ops.monitoring.condition import Condition, Topic, is_worse, topic_of
from pyconsul_agent.ops.monitoring.notifications.alarms import Alarms
from pyconsul_agent.ops.monitoring.notifications.incidents import IncidentTable
from pyconsul_agent.ops.monitoring.notifications.last_delivery import DELIVERED, FAILED, LastDelivery
from pyconsul_agent.ops.monitoring.notifications.messages import Message, render, render_waiting
from pyconsul_agent.ops.monitoring.notifications.outbox import RETRY_S, Outbox
from pyconsul_agent.ops.monitoring.notifications.problems import (
    COMMITS_STALLED,
    describe_resolution,
    is_watched,
    unconfirmed_resolutions,
)
from pyconsul_agent.primitives.rate import TokenBucket
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.server.metadata_tables import INCIDENTS_MAX
from pyconsul_agent.state.failing_instances import FailingInstance
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.diagnosis import CRITICAL
from pyconsul_agent.structs.notifications import FIRING, RESOLVED, TEST, Incident, Problem, Receiver, Standby
from pyconsul_agent.structs.slices import Steps, pause_if_large
from pyconsul_agent.wire.go.gotime import format_time

PostMessage = Callable[[Receiver, Message], Awaitable[str]]
"""A function that posts a message to a receiver with a timeout, and returns the response. It raises DeliveryError."""

RECORD_FAILURE_PAUSE_S = 10.0
WRITE_OUTAGE_S_MIN = 15.0
"""The minimum duration of a write outage before it is reported. This is longer than an ordinary election."""
RATE_LIMITS = {"slack": (1.0, 1), "ntfy": (0.2, 10)}
"""The messages per second and the burst for each format, within the limits that Slack and ntfy document."""
SLICE_INCIDENTS = 32
"""How many incidents are revised in one step of the event loop."""


class Sender(Record, kw_only=True):
    """The server that sends notifications."""

    name: str
    datacenter: str
    env: Env
    log: Log
    store: Store
    is_leading: Callable[[], bool]
    """Returns whether this server is a caught-up leader."""
    term: Callable[[], int]
    """Returns Raft's current term."""
    post: PostMessage
    wake: Callable[[], None]
    """Requests a new evaluation, after a change that is not a commit."""


class Channel:
    """One receiver's timers, incidents and delivery."""

    def __init__(self, receiver: Receiver, sender: Sender, table: IncidentTable, updated: Notifier) -> None:
        self._updated = updated
        """Notified when there may be something to record, deliver or save."""
        self._sender = sender
        self._now = sender.env.clock.monotonic
        self._table = table
        self.alarms = Alarms(receiver)
        self._write_lock = asyncio.Lock()
        """Guards each read-modify-write of an incident, so that delivery and tracking do not overwrite each other."""
        self.write_outage: Incident | None = None
        """The incident for a cluster that cannot write. It cannot be stored in Raft."""
        self._error: str | None = None
        self._failed_ids: set[str] = set()
        """The incidents whose messages failed while the receiver seemed to work, while they are next in line."""
        self._working_term = 0
        """The last term in which this server, as the leader, had no stored message waiting, or delivered one."""
        self._groups: Mapping[Topic, Sequence[Condition]] = {}
        """The most recently observed conditions, before the receiver's filters are applied."""
        self._standbys: Sequence[Standby] = ()
        self._paused_until = 0.0
        self._held_back: list[Incident] = []
        """The incidents that the last call of `record` could not open because of `INCIDENTS_MAX`."""
        self.last_delivery = LastDelivery(self._now)
        self.receiver = receiver
        self.set_receiver(receiver)

    def set_receiver(self, receiver: Receiver) -> None:
        """Apply a receiver's edited settings. Its timers and incidents continue."""
        if (receiver.url, receiver.headers) != (self.receiver.url, self.receiver.headers):
            self.last_delivery.forget()
        self.receiver = receiver
        self.alarms.receiver = receiver
        self._rate = TokenBucket(*RATE_LIMITS.get(receiver.format, (-1.0, 0)), self._now())

    @property
    def error(self) -> str | None:
        """The last delivery error, as long as this server still has a message to deliver."""
        return self._error if _waiting_incidents([*self._in_memory_incidents(), *self._stored_incidents()]) else None

    def blocked_critical_incidents(self) -> list[Incident]:
        """Return the critical incidents whose messages do not get through to this receiver."""
        is_stuck = self._is_stuck()
        failing = [incident for incident in self._all_incidents() if is_stuck or incident.id in self._failed_ids]
        return [
            incident
            for incident in (*self._held_back, *failing)
            if incident.waiting_status == FIRING and incident.problem.severity == CRITICAL
        ]

    def has_received(self, incident: Incident) -> bool:
        """Return whether this receiver has been told of the problem in another receiver's incident."""
        topic = topic_of(incident.problem)
        own_incidents = (own for own in self._all_incidents() if topic_of(own.problem) == topic)
        if incident.resolved_at:  # a working receiver's own incident has been deleted by now
            was_refused = any(own.id in self._failed_ids and own.waiting_status == FIRING for own in own_incidents)
            return not (self._is_stuck() or was_refused) and is_watched(self.receiver, incident.problem.services)
        return any(
            own.waiting_status != FIRING and not is_worse(incident.problem.severity, own.problem.severity)
            for own in own_incidents
        )

    def _is_stuck(self) -> bool:
        """Return whether messages are waiting that this server or an earlier leader has failed to deliver.

        Errors are not replicated, and a new leader's heartbeat is due before its first request has a result. If only
        its own errors counted, each election would send a heartbeat, and put off the external alarm. So the backlog
        that a leader inherits counts as stuck until the receiver accepts one of its messages.
        """
        may_be_inherited = self._working_term != self._sender.term()
        return bool((self._error or may_be_inherited) and _waiting_incidents(self._all_incidents()))

    def _all_incidents(self) -> list[Incident]:
        return [*self._in_memory_incidents(), *self._receiver_incidents()]

    # --- tracking -----------------------------------------------------------------------------------------------------

    def observe(
        self,
        groups: Mapping[Topic, Sequence[Condition]],
        all_conditions: Sequence[Condition],
        failing_instances: Sequence[FailingInstance],
        standbys: Sequence[Standby],
    ) -> Steps[None]:
        """Update the timers with the conditions that may be sent. `all_conditions` includes the excused ones."""
        self._groups = groups
        self._standbys = standbys
        yield from pause_if_large(all_conditions)
        problems = [incident.problem for incident in self._open_incidents()]
        unproven = unconfirmed_resolutions(
            self.receiver, problems, all_conditions, self._sender.store, failing_instances
        )
        yield from pause_if_large(all_conditions)
        yield from self.alarms.update(groups, self._open_incidents(), self._now(), unproven)

    def report_write_outage(self, problem: Problem, lasted_s: float) -> None:
        """Open the incident about a cluster that cannot write, once that has lasted long enough."""
        if self.write_outage is None and lasted_s >= max(self.receiver.after_s, WRITE_OUTAGE_S_MIN):
            self.write_outage = self._new_incident(problem, lasted_s)

    def end_write_outage(self, *, was_cut_off: bool) -> None:
        """Resolve that incident. `was_cut_off` means that the other servers had a leader without this one."""
        incident = self.write_outage
        if incident is None or incident.resolved_at:
            return
        if was_cut_off and not incident.delivered_severity and incident.problem.name != COMMITS_STALLED:
            self.write_outage = None
        else:
            resolution = "The cluster has a working leader again."
            self.write_outage = replace(incident, resolved_at=self._timestamp_ago(), resolution=resolution)

    async def record(self) -> None:
        """As the leader, open, update and resolve incidents. Raises ConsulError."""
        async with self._write_lock:
            if not _waiting_incidents(self._receiver_incidents()):
                self._working_term = self._sender.term()
            for number, incident in enumerate(self._receiver_incidents(), 1):
                if number % SLICE_INCIDENTS == 0:
                    await sleep(0)
                if (updated := self._updated_incident(incident.owned_by(self.receiver))) != incident:
                    await self._put(updated)
            await self._open_new_incidents()

    async def _open_new_incidents(self) -> None:
        open_topics = {topic_of(incident.problem) for incident in self._open_incidents()}
        news = [(topic, began_at) for topic, began_at in self.alarms.news().items() if topic not in open_topics]
        new_incidents = []
        for number, (topic, began_at) in enumerate(news, 1):
            if number % SLICE_INCIDENTS == 0:
                await sleep(0)
            blank_incident = replace(self._new_incident(Problem(), self._now() - began_at), reported={})
            incident = self.alarms.revised(topic, blank_incident)
            if incident.problem.kind:  # the news may have been explained during a pause
                new_incidents.append(incident)
        room = max(INCIDENTS_MAX - len(self._receiver_incidents()), 0)
        if len(new_incidents) > room and not self._held_back:
            self._sender.log.warn(
                "the receiver has too many open incidents, so new problems are not sent; run `status` to see them",
                receiver=self.receiver.label,
                limit=INCIDENTS_MAX,
            )
        self._held_back = new_incidents[room:]
        for incident in new_incidents[:room]:
            await self._put(incident)

    def _updated_incident(self, incident: Incident) -> Incident:
        """Return an incident as it should be stored now."""
        if incident.resolved_at:
            return replace(incident, reported=incident.reported or {})
        topic = topic_of(incident.problem)
        incident = self.alarms.revised(topic, incident)
        if not self.alarms.is_resolved(topic):
            return incident
        resolution = describe_resolution(incident.problem, self._groups, self._sender.store, self._standbys)
        return replace(incident, resolved_at=self._timestamp_ago(), resolution=resolution)

    async def _put(self, incident: Incident) -> None:
        await self._table.put(self.receiver, incident)
        self._updated.notify()

    def _open_incidents(self) -> list[Incident]:
        return [incident for incident in self._receiver_incidents() if not incident.resolved_at]

    def _receiver_incidents(self) -> list[Incident]:
        return self._table.for_receiver(self.receiver)

    def _find_incident(self, incident_id: str) -> Incident | None:
        return next((incident for incident in self._receiver_incidents() if incident.id == incident_id), None)

    def _new_incident(self, problem: Problem, age_s: float = 0.0) -> Incident:
        return Incident(id=self._sender.env.uuid(), problem=problem, since=self._timestamp_ago(age_s))

    def _timestamp_ago(self, ago_s: float = 0.0) -> str:
        return format_time(GoTime(int(self._sender.env.clock.wall_ns() / 1e9 - ago_s)))

    # --- delivery -----------------------------------------------------------------------------------------------------

    async def send_test(self, problem: Problem) -> str:
        """Send a test message, and return the response. Raises DeliveryError."""
        sender = self._sender
        incident = self._new_incident(problem)
        message = render(
            self.receiver.format,
            TEST,
            incident,
            datacenter=sender.datacenter,
            sender=sender.name,
            ui_url=self.receiver.ui_url,
        )
        return await self._post(message)

    async def _post(self, message: Message) -> str:
        try:
            response = await self._sender.post(self.receiver, message)
        except DeliveryError:
            self.last_delivery.record(FAILED)
            raise
        self.last_delivery.record(DELIVERED)
        return response

    async def deliver(self) -> None:
        """Deliver pending messages until cancelled.

        Recording a delivery requires a commit, so messages about stalled commits are sent from a separate loop.
        """
        await run_until_first_done(
            self._deliver_from(self._stored_incidents), self._deliver_from(self._in_memory_incidents)
        )

    async def _deliver_from(self, get_incidents: Callable[[], Sequence[Incident]]) -> None:
        outbox = Outbox()
        while True:
            pending_incidents = _waiting_incidents(get_incidents())
            if not pending_incidents:
                await self._updated.after(self._updated.version)
            elif self._now() < self._paused_until:
                await sleep(max(self._paused_until - self._now(), RETRY_S))
            elif self._rate.take(self._now()):
                await self._deliver(outbox, outbox.ordered(pending_incidents))
            else:
                await sleep(self._rate.wait_s(1))

    def _stored_incidents(self) -> Sequence[Incident]:
        return self._receiver_incidents() if self._sender.is_leading() else ()

    def _in_memory_incidents(self) -> Sequence[Incident]:
        return () if self.write_outage is None else (self.write_outage,)

    async def _deliver(self, outbox: Outbox, pending: Sequence[Incident]) -> None:
        sender = self._sender
        is_in_memory = pending[0] is self.write_outage
        message, count = render_waiting(
            self.receiver.format, pending, datacenter=sender.datacenter, sender=sender.name, ui_url=self.receiver.ui_url
        )
        try:
            await self._post(message)
        except DeliveryError as error:
            reason = str(error)
            if self._error is None:  # further failures in a row show an outage, not a message that is refused
                self._failed_ids.add(pending[0].id)
            if reason != self._error:
                sender.log.warn("failed to send a notification", receiver=self.receiver.label, error=reason)
            self._error, self._paused_until = reason, self._now() + error.retry_after_s
            await sleep(outbox.record_failure(pending[0], error))
            return
        self._error = None
        if not is_in_memory:
            self._working_term = sender.term()
        outbox.record_delivery()
        # A failed message that now only waits for its turn says nothing about the receiver.
        sent_ids = {incident.id for incident in pending[:count]}
        unsent = [incident for incident in _waiting_incidents(self._all_incidents()) if incident.id not in sent_ids]
        self._failed_ids &= {incident.id for incident in outbox.ordered(unsent)[:1]}
        try:
            for incident in pending[:count]:
                await self._mark_delivered(incident, is_in_memory=is_in_memory)
        except ConsulError as failure:
            sender.log.warn("failed to record a sent notification, so it will be sent again", error=str(failure))
            await sleep(RECORD_FAILURE_PAUSE_S)

    async def _mark_delivered(self, sent_incident: Incident, *, is_in_memory: bool) -> None:
        def delivered(incident: Incident) -> Incident:
            return replace(
                incident, delivered_severity=sent_incident.problem.severity, delivered_updates=sent_incident.updates
            )

        if is_in_memory:
            # A false alarm may have been dropped while its message was on the way. The message has arrived, so the
            # incident is restored, and will be resolved.
            current = self.write_outage or sent_incident
            self.write_outage = None if sent_incident.waiting_status == RESOLVED else delivered(current)
            self._sender.wake()
            return
        async with self._write_lock:
            if sent_incident.waiting_status == RESOLVED:
                await self._table.delete(sent_incident)
            elif (stored_incident := self._find_incident(sent_incident.id)) is not None:
                await self._table.put(self.receiver, delivered(stored_incident))


def _waiting_incidents(incidents: Sequence[Incident]) -> list[Incident]:
    return [incident for incident in incidents if incident.waiting_status]
