"""Delivers each user event once, no matter how often or by which path it arrives (docs/internals/gossip.md 10).

A ring buffer records the events of the last 512 Lamport times. The buffer is also sent in push/pulls, so a node that
missed a broadcast still receives the event.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from pyconsul_agent.primitives.record import MutableRecord
from pyconsul_agent.serf.clock import LamportClock
from pyconsul_agent.serf.config import EVENT_SLOTS, EVENTS_PER_SLOT_MAX, USER_EVENT_BYTES_HARD_MAX
from pyconsul_agent.serf.effects import SerfEffect
from pyconsul_agent.structs.member import UserEvent
from pyconsul_agent.swim.effects import LogLevel, log_line
from pyconsul_agent.wire.serf import EventBody, EventSlot, UserEventMessage, encode


class UserEventTooLong(ValueError):
    """A user event is too long to send. The message is serf's own."""


class _Slot(MutableRecord):
    ltime: int
    events: list[EventBody]


class UserEvents:
    """The recently seen user events, and the clock that stamps this node's events."""

    def __init__(self, emit: Callable[[SerfEffect], None]) -> None:
        self._emit = emit
        self.clock = LamportClock()
        self.min_time = 0
        """The Lamport time before which events are neither delivered nor rebroadcast."""
        self._recent_events: dict[int, _Slot] = {}

    def is_too_old(self, ltime: int) -> bool:
        """Return whether `ltime` has fallen out of the window."""
        return self.clock.time > EVENT_SLOTS and ltime < self.clock.time - EVENT_SLOTS

    def deliver(self, message: UserEventMessage) -> bool:
        """Deliver an event from any node, including this one, if it is new. Return True if it must be rebroadcast."""
        if self.is_too_old(message.ltime):
            text = "received old event from the past"
            self._emit(log_line(LogLevel.WARN, text, event=message.name, ltime=message.ltime))
        if not self._is_new(message):
            return False
        self._emit(UserEvent(message.ltime, message.name, message.payload or b"", message.coalesce))
        return True

    def merge(self, slots: Iterable[EventSlot | None]) -> None:
        """Deliver the new events from a peer's push/pull, without rebroadcasting them."""
        for slot in slots:
            if slot is None:
                continue
            for body in slot.events or ():
                self.deliver(UserEventMessage(ltime=slot.ltime, name=body.name, payload=body.payload))

    def create_event(
        self, name: str, payload: bytes, *, coalesce: bool, bytes_max: int
    ) -> tuple[UserEventMessage, bytes]:
        """Create and encode a new event, and advance the clock. Raises UserEventTooLong."""
        size = len(name.encode("utf-8", "surrogateescape")) + len(payload)
        if size > bytes_max:
            raise UserEventTooLong(f"user event exceeds configured limit of {bytes_max} bytes before encoding")
        if size > USER_EVENT_BYTES_HARD_MAX:
            raise UserEventTooLong(
                f"user event exceeds sane limit of {USER_EVENT_BYTES_HARD_MAX} bytes before encoding"
            )
        message = UserEventMessage(ltime=self.clock.time, name=name, payload=payload or None, coalesce=coalesce)
        data = encode(message)
        if len(data) > bytes_max:
            raise UserEventTooLong(f"encoded user event exceeds configured limit of {bytes_max} bytes after encoding")
        if len(data) > USER_EVENT_BYTES_HARD_MAX:
            raise UserEventTooLong(
                f"encoded user event exceeds reasonable limit of {USER_EVENT_BYTES_HARD_MAX} bytes after encoding"
            )
        self.clock.increment()
        return message, data

    def slots(self) -> tuple[EventSlot | None, ...]:
        """Return the ring in its push/pull form, including gaps."""
        return tuple(self._slot_to_wire(self._recent_events.get(index)) for index in range(EVENT_SLOTS))

    def _is_new(self, message: UserEventMessage) -> bool:
        self.clock.witness(message.ltime)
        if message.ltime < self.min_time or self.is_too_old(message.ltime):
            return False
        body = EventBody(name=message.name, payload=message.payload or None)
        index = message.ltime % EVENT_SLOTS
        slot = self._recent_events.get(index)
        if slot is None or slot.ltime != message.ltime:
            self._recent_events[index] = _Slot(message.ltime, [body])
            return True
        if body in slot.events or len(slot.events) >= EVENTS_PER_SLOT_MAX:
            return False
        slot.events.append(body)
        return True

    @staticmethod
    def _slot_to_wire(slot: _Slot | None) -> EventSlot | None:
        return None if slot is None else EventSlot(ltime=slot.ltime, events=tuple(slot.events))
