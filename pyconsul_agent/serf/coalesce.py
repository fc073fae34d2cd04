"""Coalesces bursts of events, so that the layer above sees only their outcome (docs/internals/gossip.md 10).

Coalescing is off in Consul and on in serf's own agent. Events are held until none has arrived for the quiescent period,
but no longer than the coalescing period. Only the last event per member is delivered, and never the same one twice. For
user events that allow coalescing, the newest per name is delivered. Pure: the caller supplies `now`.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.primitives.record import MutableRecord, field
from pyconsul_agent.structs.member import MemberEvent, MemberEventKind, UserEvent

EVENT_NAMES_MAX = 8192
"""The maximum number of user event names held at once. Events with further names are delivered immediately."""


class _Window(MutableRecord):
    """The timing of one batch of held events."""

    period_s: float
    quiescent_s: float
    ends_at: float | None = None
    quiet_at: float = 0.0

    @property
    def is_on(self) -> bool:
        return self.period_s > 0.0

    def extend(self, now: float) -> None:
        """Extend the window for a new event, opening it if necessary."""
        if self.ends_at is None:
            self.ends_at = now + self.period_s
        self.quiet_at = now + self.quiescent_s

    def due(self) -> float | None:
        return None if self.ends_at is None else min(self.ends_at, self.quiet_at)

    def close_if_due(self, now: float) -> bool:
        """Return whether the window has ended, and if so close it until the next event."""
        deadline = self.due()
        if deadline is None or now < deadline:
            return False
        self.ends_at = None
        return True


class Coalescer(MutableRecord):
    """Coalesces member events and user events. A period of 0 lets them pass through."""

    period_s: float = 0.0
    quiescent_s: float = 0.0
    user_period_s: float = 0.0
    user_quiescent_s: float = 0.0
    _members: dict[str, MemberEvent] = field(default_factory=dict)
    _last_reported: dict[str, MemberEventKind] = field(default_factory=dict)
    _user: dict[str, list[UserEvent]] = field(default_factory=dict)
    _member_window: _Window = field(default_factory=lambda: _Window(0.0, 0.0))
    _user_window: _Window = field(default_factory=lambda: _Window(0.0, 0.0))

    def __post_init__(self) -> None:
        self._member_window = _Window(self.period_s, self.quiescent_s)
        self._user_window = _Window(self.user_period_s, self.user_quiescent_s)

    def member(self, event: MemberEvent, now: float) -> list[MemberEvent]:
        """Accept a member event, and return the events to deliver immediately."""
        if not self._member_window.is_on:
            return [event]
        self._members[event.member.name] = event
        self._member_window.extend(now)
        return []

    def user(self, event: UserEvent, now: float) -> list[UserEvent]:
        """Accept a user event, and return the events to deliver immediately."""
        pending_events = self._user.get(event.name)
        if not (self._user_window.is_on and event.coalesce) or (
            pending_events is None and len(self._user) >= EVENT_NAMES_MAX
        ):
            return [event]
        if pending_events is None or pending_events[0].lamport_time < event.lamport_time:
            self._user[event.name] = [event]
        elif pending_events[0].lamport_time == event.lamport_time:
            pending_events.append(event)
        self._user_window.extend(now)
        return []

    @property
    def is_on(self) -> bool:
        """Whether coalescing is enabled for any kind of event."""
        return self._member_window.is_on or self._user_window.is_on

    def apply[EffectT](self, effects: Sequence[EffectT], now: float) -> list[EffectT | MemberEvent | UserEvent]:
        """Return the effects without the events that are now held, plus the held events that are due."""
        output: list[EffectT | MemberEvent | UserEvent] = []
        for effect in effects:
            if isinstance(effect, MemberEvent):
                output += self.member(effect, now)
            elif isinstance(effect, UserEvent):
                output += self.user(effect, now)
            else:
                output.append(effect)
        return output + self.flush(now)

    def next_deadline(self) -> float | None:
        """Return when `flush` next has events to deliver."""
        member_due_at = self._member_window.due()
        user_due_at = self._user_window.due()
        if member_due_at is None or user_due_at is None:
            return member_due_at if user_due_at is None else user_due_at
        return min(member_due_at, user_due_at)

    def flush(self, now: float) -> list[MemberEvent | UserEvent]:
        """Return the events that are due: member events sorted by kind, then user events."""
        events: list[MemberEvent | UserEvent] = []
        if self._member_window.close_if_due(now):
            for event in sorted(self._members.values(), key=lambda event: event.kind.value):
                name = event.member.name
                if event.kind is MemberEventKind.UPDATE or self._last_reported.get(name) is not event.kind:
                    events.append(event)
                if event.kind is MemberEventKind.REAP:
                    self._last_reported.pop(name, None)
                else:
                    self._last_reported[name] = event.kind
            self._members.clear()
        if self._user_window.close_if_due(now):
            events += [event for pending_events in self._user.values() for event in pending_events]
            self._user.clear()
        return events
