"""Decides which conditions are news to one receiver, and when an incident is over. Does no I/O.

Every server keeps these timers, not only the leader. Otherwise each election would restart them, and an outage that
spans one could end unreported.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set

from pyconsul_agent.ops.monitoring.condition import Condition, Topic, is_worse, severity_rank, topic_of
from pyconsul_agent.ops.monitoring.notifications.causes import Causes, is_covered, with_covered
from pyconsul_agent.ops.monitoring.notifications.problems import is_watched, message_problem
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.record import MutableRecord, field, replace
from pyconsul_agent.structs.notifications import FINDING, Incident, Receiver
from pyconsul_agent.structs.slices import Steps, each_in_slices

UNREPORTED_RETENTION_S = 60.0
"""How long after an unreported outage ends a new leader will still report it."""
FLAPPING_WINDOW_S = 3600.0
RESOLVE_DELAY_S_MIN = 5.0
RESOLVE_DELAY_S_MAX = 900.0
RECOVERY_S_MIN = 30.0
"""A shorter recovery never resets a timer. An effect also waits this long for its cause to be reported."""
FLAPPING_FAILURES_MIN = 3
"""From this number of failures on, the recoveries between them count as part of the outage."""
STEP_S_MAX = 3.0
"""The most time that one update adds. A longer step means that this server was paused or had no leader."""


class Timer(MutableRecord):
    """Measures one condition across short recoveries. Times are monotonic seconds."""

    condition: Condition
    began_at: float
    lasted_s: float = 0.0
    failure_count: int = 1
    cleared_at: float | None = None
    is_news: bool = False
    """Whether the receiver must be sent this condition."""

    def has_lasted(self, duration_s: float) -> bool:
        """Return whether the condition has lasted this long."""
        return self.lasted_s >= duration_s

    def advance(self, condition: Condition, now: float, step_s: float) -> None:
        """Note that the condition is present."""
        if self.cleared_at is None:
            self.lasted_s += step_s
        else:
            self.failure_count += 1
        if self.failure_count >= FLAPPING_FAILURES_MIN:
            self.lasted_s = now - self.began_at
        self.condition = condition
        self.cleared_at = None


class TopicState(MutableRecord):
    """The timers of one topic, and what the receiver knows about it."""

    conditions: Sequence[Condition] = ()
    """The conditions that are present, including those below the receiver's severity."""
    timers: dict[tuple[str, str], Timer] = field(default_factory=dict)
    """The timers by a condition's key and severity. The time as a warning does not count toward a page."""
    incident: Incident | None = None
    absent_since: dict[str, float] = field(default_factory=dict)
    """When each reported condition went away."""
    good_since: float | None = None
    incident_count: int = 0
    """The number of incidents since the topic was last healthy for a full hour."""


class Alarms:
    """Times each condition for one receiver, and compares it with what the open incidents have reported."""

    def __init__(self, receiver: Receiver) -> None:
        self.receiver = receiver
        self._topics: dict[Topic, TopicState] = {}
        self._now = 0.0

    def update(
        self,
        groups: Mapping[Topic, Sequence[Condition]],
        open_incidents: Iterable[Incident],
        now: float,
        unproven: Set[Topic] = frozenset(),
    ) -> Steps[None]:
        """Advance the timers, in slices of whole topics. The `unproven` topics are not known to have recovered."""
        step_s = min(now - self._now, STEP_S_MAX)
        self._now = now
        self._topics = {topic: state for topic, state in self._topics.items() if self._is_needed(state)}
        incidents = {topic_of(incident.problem): incident for incident in open_incidents}
        for topic in (*groups, *incidents):
            self._topics.setdefault(topic, TopicState())

        def update_topic(topic: Topic) -> None:
            state = self._topics[topic]
            state.conditions = groups.get(topic, ())
            present = {condition.key: condition for condition in self._wanted(state.conditions)}
            self._advance_timers(state, present.values(), step_s)
            if topic in incidents and state.incident is None:
                state.incident_count += 1
            state.incident = incidents.get(topic)
            reported = self._reported(state, state.incident)
            if present:
                state.absent_since = {key: state.absent_since.get(key, now) for key in reported if key not in present}
            else:
                state.absent_since = {}
            if present or topic in unproven:
                state.good_since = None
            elif state.good_since is None:
                state.good_since = now

        yield from each_in_slices(self._topics, update_topic, lambda topic: 1 + len(self._topics[topic].timers))
        yield from self._find_news()

    @property
    def is_timing(self) -> bool:
        """Whether time alone can change a decision. Otherwise `update` is needed only after a change."""
        for state in self._topics.values():
            if state.absent_since or (state.incident is not None and state.good_since is not None):
                return True
            for timer in state.timers.values():
                if timer.cleared_at is not None or not timer.has_lasted(self.receiver.after_s + RECOVERY_S_MIN):
                    return True
        return False

    def news(self) -> dict[Topic, float]:
        """Return the topics that have news, each with the time at which its oldest condition began."""
        return {
            topic: min(timer.began_at for timer in state.timers.values())
            for topic, state in self._topics.items()
            if any(timer.is_news for timer in state.timers.values())
        }

    def revised(self, topic: Topic, incident: Incident) -> Incident:
        """Return an open or new incident with the topic's news, and without the conditions that have ended."""
        state = self._topics.get(topic) or TopicState()
        reported = self._reported(state, incident)
        known = [condition for condition in self._wanted(state.conditions) if is_covered(condition, reported)]
        news = [timer.condition for timer in state.timers.values() if timer.is_news]
        news = [condition for condition in news if not is_covered(condition, reported)]
        if not news:
            ended_before = self._now - self._resolve_delay_s(incident.updates)
            ended = {key for key, since in state.absent_since.items() if since <= ended_before}
            remaining = {key: severity for key, severity in reported.items() if key not in ended}
            return replace(incident, reported=with_covered(remaining, known))
        # A worse condition that has not lasted yet must not turn a warning into a page.
        severity = min((condition.severity for condition in (*news, *known)), key=severity_rank)
        candidates = {condition.key: condition for condition in (*news, *state.conditions)}
        shown = [condition for condition in candidates.values() if not is_worse(condition.severity, severity)]
        outputs = (timer.condition.output for timer in state.timers.values() if timer.condition.output)
        # A message's ID has the severity and the number of updates, so a first escalation needs no number.
        has_new_id = not incident.updates and is_worse(severity, incident.problem.severity)
        return replace(
            incident,
            problem=message_problem(self.receiver, shown, next(outputs, "")),
            reported=with_covered(reported, [*news, *self._wanted(shown)]),
            updates=0 if has_new_id else incident.updates + 1,
        )

    def is_resolved(self, topic: Topic) -> bool:
        """Return whether a topic has been healthy long enough for its incident to be resolved.

        A new leader may report an outage that has already ended. That stays news until the next `update` finds it in
        an open incident. If the incident were resolved before then, the same news would open another, and so on.
        """
        state = self._topics.get(topic)
        if state is None or state.good_since is None:
            return False
        if any(timer.is_news for timer in state.timers.values()):
            return False
        return self._now - state.good_since >= self._resolve_delay_s(state.incident_count - 1)

    def _resolve_delay_s(self, recurrences: int) -> float:
        """Return a delay that doubles with each recurrence, so that a flapping check soon stays in one message."""
        base_delay_s = min(max(self.receiver.after_s, RESOLVE_DELAY_S_MIN), RESOLVE_DELAY_S_MAX)
        return backoff_s(recurrences, base_delay_s, RESOLVE_DELAY_S_MAX)

    def _wanted(self, conditions: Sequence[Condition]) -> list[Condition]:
        """Return the conditions of one topic that pass the receiver's filters."""
        receiver = self.receiver
        if not is_watched(receiver, (name for condition in conditions for name in condition.services)):
            return []
        return [
            condition
            for condition in conditions
            if not is_worse(receiver.severity, condition.severity)
            if not condition.is_down or is_watched(receiver, condition.services)
        ]

    def _reported(self, state: TopicState, incident: Incident | None) -> Mapping[str, str]:
        """Return the severity of each condition that an incident has reported, by the condition's key."""
        if incident is None:
            return {}
        if incident.reported is not None:
            return incident.reported
        # An earlier release has stored only its message. That covers the present conditions if it says the same.
        stored = incident.problem
        if not state.conditions:
            return {}
        current = message_problem(self.receiver, state.conditions)
        is_same = stored.kind == FINDING or stored.summary == current.summary
        if is_same and not is_worse(current.severity, stored.severity):
            return with_covered({}, self._wanted(state.conditions))
        return {}

    def _is_needed(self, state: TopicState) -> bool:
        if state.timers or state.incident is not None or state.good_since is None:
            return True
        return state.incident_count > 0 and self._now - state.good_since < FLAPPING_WINDOW_S

    def _advance_timers(self, state: TopicState, conditions: Iterable[Condition], step_s: float) -> None:
        present = {(condition.key, condition.severity): condition for condition in conditions}
        recovery_s = min(max(self.receiver.after_s, RECOVERY_S_MIN), RESOLVE_DELAY_S_MAX)
        for key, timer in list(state.timers.items()):
            if key in present:
                timer.advance(present[key], self._now, step_s)
                continue
            if timer.cleared_at is None:
                timer.cleared_at = self._now
            absent_s = self._now - timer.cleared_at
            if absent_s >= UNREPORTED_RETENTION_S:
                timer.is_news = False
            if not timer.is_news and (absent_s >= recovery_s or not timer.condition.row.adds_up):
                del state.timers[key]
        for key, condition in present.items():
            if key not in state.timers:
                state.timers[key] = Timer(condition, self._now)

    def _find_news(self) -> Steps[None]:
        """Mark the conditions that have lasted, unless they or their own causes are reported."""
        after_s = self.receiver.after_s
        reported_causes = Causes()
        possible_causes = Causes()
        candidates = []

        def sort_timers(state: TopicState) -> None:
            reported = self._reported(state, state.incident)
            for timer in state.timers.values():
                possible_causes.add(timer.condition)
                if is_covered(timer.condition, reported):
                    timer.is_news = False
                    reported_causes.add(timer.condition)
                elif timer.cleared_at is None and timer.has_lasted(after_s):
                    candidates.append(timer)

        def decide(timer: Timer) -> None:
            # An effect can appear shortly before its cause, and outlast a cause that was too brief to be reported.
            causes = reported_causes if timer.has_lasted(after_s + RECOVERY_S_MIN) else possible_causes
            timer.is_news = not causes.explain(timer.condition)

        yield from each_in_slices(self._topics.values(), sort_timers, lambda state: len(state.timers))
        yield from each_in_slices(candidates, decide)
