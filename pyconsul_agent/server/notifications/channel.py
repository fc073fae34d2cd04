"""Tracks and delivers the notifications of one receiver.

The leader stores an incident before it sends the first message, and records each delivery afterwards. A leader that
fails in between leaves the row as it was, so its successor sends the same message again, with the same ID.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

from pyconsul_agent.backoff import backoff_s
from pyconsul_agent.env.base import Env
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.tasks import all_of
from pyconsul_agent.env.timeouts import sleep
from pyconsul_agent.errors import ConsulError, DeliveryError
from pyconsul_agent.record import Record, replace
from pyconsul_agent.server.metadata_tables import INCIDENTS_MAX
from pyconsul_agent.server.notifications.episodes import Episodes
from pyconsul_agent.server.notifications.incidents import IncidentRows
from pyconsul_agent.server.notifications.messages import Message, render
from pyconsul_agent.server.notifications.problems import failing_on_failed_nodes, is_worse, problems_for, resolution_of
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.diagnosis import CRITICAL
from pyconsul_agent.structs.notifications import FIRING, RESOLVED, SERVICE, Incident, Problem, Receiver
from pyconsul_agent.wire.go.gotime import format_time

Post = Callable[[str, Message], Awaitable[None]]
"""A function that posts a message to a URL with a timeout. It raises DeliveryError."""

POLL_S = 1.0
RETRY_S, RETRY_S_MAX = 1.0, 60.0
STANDSTILL_S_MIN = 15.0
"""The minimum duration of a write outage before it is reported. This is longer than an ordinary election."""


class Sender(Record, kw_only=True):
    """The server that sends notifications."""

    name: str
    datacenter: str
    env: Env
    log: Log
    store: Store
    is_leading: Callable[[], bool]
    """Returns whether this server is a caught-up leader."""


class Channel:
    """One receiver's timers, incidents and delivery."""

    def __init__(self, receiver: Receiver, sender: Sender, proposer: Proposer, post: Post) -> None:
        self.receiver = receiver
        self.rows = IncidentRows(sender.store, proposer, receiver)
        self._sender = sender
        self._post = post
        self._episodes = Episodes(receiver.after_s)
        self._writing = asyncio.Lock()
        """Guards each read-modify-write of an incident, so that delivery and tracking do not overwrite each other."""
        self._standstill: Incident | None = None
        """The incident for a cluster that cannot write. It is kept in memory, because it cannot be stored."""
        self._error = ""
        self._generation = sender.store.generation
        self._seen_as_leader: Sequence[Incident] = ()
        self._lost: list[Incident] = []
        """The incidents to store again after a restore."""
        self._problems: Sequence[Problem] = ()
        """The most recently observed problems, before the receiver's filters are applied."""

    @property
    def error(self) -> str:
        """The last delivery error, as long as this server still has a message to deliver."""
        return self._error if _undelivered([*self._in_memory(), *self._stored()]) else ""

    def observe(self, problems: Sequence[Problem]) -> None:
        """Update the notification timers with the current problems."""
        self._problems = problems
        self._notice_restore()
        reported = [incident.problem for incident in (*self.rows.all(), *self._lost) if not incident.resolved_at]
        wanted = problems_for(self.receiver, problems, self._sender.store)
        self._episodes.update(wanted, reported, self._sender.env.clock.monotonic())

    def _notice_restore(self) -> None:
        """Preserve the incidents that a restore has removed, because the receiver still expects their resolution."""
        generation = self._sender.store.generation
        if not self._sender.is_leading():
            self._seen_as_leader, self._lost = (), []
            return
        if generation != self._generation:
            self._lost += [incident for incident in self._seen_as_leader if self.rows.get(incident.id) is None]
        self._seen_as_leader, self._generation = self.rows.all(), generation

    def observe_standstill(self, problem: Problem | None, lasted_s: float, *, is_reporter: bool) -> None:
        """Open or resolve the incident about a cluster that cannot write. `problem` is None while it can."""
        incident = self._standstill
        if problem is None:
            if incident is not None and not incident.resolved_at:
                self._standstill = replace(
                    incident, resolved_at=self._time(), resolution="The cluster has a working leader again."
                )
        elif incident is None and is_reporter and lasted_s >= max(self.receiver.after_s, STANDSTILL_S_MIN):
            self._standstill = self.new_incident(problem, lasted_s)

    async def record(self) -> None:
        """As the leader, open, escalate and resolve incidents. Raises ConsulError."""
        now, store = self._sender.env.clock.monotonic(), self._sender.store
        async with self._writing:
            for incident in list(self._lost):
                await self.rows.put(incident)
                self._lost = [each for each in self._lost if each is not incident]
            still_failing = {
                (SERVICE, name, "")
                for name, status in (failing_on_failed_nodes(store) if self.rows.all() else ())
                if not is_worse(self.receiver.severity, status)
            }
            for incident in self.rows.all():
                if incident.resolved_at:
                    continue
                current = self._episodes.current(incident.problem.key)
                if current is not None and is_worse(current.severity, incident.problem.severity):
                    await self.rows.put(replace(incident, problem=current))
                elif self._episodes.has_calmed(incident.problem.key, now) and incident.problem.key not in still_failing:
                    resolution = resolution_of(incident.problem, self._problems, store)
                    await self.rows.put(replace(incident, resolved_at=self._time(), resolution=resolution))
            for episode in self._episodes.due():
                if len(self.rows.all()) < INCIDENTS_MAX:
                    await self.rows.put(self.new_incident(episode.problem, now - episode.bad_since))

    def new_incident(self, problem: Problem, age_s: float = 0.0) -> Incident:
        """Return an incident with a new ID."""
        return Incident(id=self._sender.env.uuid(), problem=problem, since=self._time(age_s))

    async def send(self, status: str, incident: Incident) -> None:
        """Send one message. Raises DeliveryError."""
        sender = self._sender
        message = render(self.receiver.format, status, incident, datacenter=sender.datacenter, sender=sender.name)
        await self._post(self.receiver.url, message)

    async def deliver(self) -> None:
        """Deliver pending messages until cancelled.

        Recording a delivery requires a commit, so messages about stalled commits are sent from a separate loop.
        """
        await all_of([self._deliver_from(self._stored), self._deliver_from(self._in_memory)])

    async def _deliver_from(self, incidents: Callable[[], Sequence[Incident]]) -> None:
        failed_in_a_row = 0
        failures: Counter[str] = Counter()
        while True:
            waiting = _undelivered(incidents())
            failures = Counter({incident.id: failures[incident.id] for incident in waiting})
            if not waiting:
                await sleep(POLL_S)
                continue
            # Send the oldest message first, but do not let one that the receiver rejects block the others.
            incident = min(waiting, key=lambda each: failures[each.id])
            if await self._deliver(incident):
                failed_in_a_row = 0
                continue
            failures[incident.id] += 1
            await sleep(backoff_s(failed_in_a_row, RETRY_S, RETRY_S_MAX))
            failed_in_a_row += 1

    def _stored(self) -> Sequence[Incident]:
        return self.rows.all() if self._sender.is_leading() else ()

    def _in_memory(self) -> Sequence[Incident]:
        return () if self._standstill is None else (self._standstill,)

    async def _deliver(self, incident: Incident) -> bool:
        status = RESOLVED if incident.delivered_severity == incident.problem.severity else FIRING
        try:
            await self.send(status, incident)
        except DeliveryError as error:
            reason = str(error)
            if reason != self._error:
                self._sender.log.warn("failed to send a notification", receiver=self.receiver.label, error=reason)
            self._error = reason
            return False
        self._error = ""
        try:
            await self._mark_delivered(status, incident)
        except ConsulError as failure:
            self._sender.log.warn("failed to record a sent notification, so it will be sent again", error=str(failure))
            return False
        return True

    async def _mark_delivered(self, status: str, sent: Incident) -> None:
        if self._standstill is not None and self._standstill.id == sent.id:
            self._standstill = None if status == RESOLVED else replace(self._standstill, delivered_severity=CRITICAL)
            return
        async with self._writing:
            if status == RESOLVED:
                await self.rows.delete(sent)
            elif (stored := self.rows.get(sent.id)) is not None:
                await self.rows.put(replace(stored, delivered_severity=sent.problem.severity))

    def _time(self, ago_s: float = 0.0) -> str:
        return format_time(GoTime(int(self._sender.env.clock.wall_ns() / 1e9 - ago_s)))


def _undelivered(incidents: Sequence[Incident]) -> list[Incident]:
    return [each for each in incidents if each.resolved_at or each.delivered_severity != each.problem.severity]
