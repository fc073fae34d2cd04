"""Filters and buffers the user events (`consul event`) that an agent receives. Performs no I/O.

On the wire, an event is a `wire.serf.ConsulEvent`. An agent keeps the last 256 events whose filters match it. The
filters are regular expressions on its node name, and on the IDs and tags of its services.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence

from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.member import UserEvent
from pyconsul_agent.wire.go.regexp import BadRegexp, Budget, compile_regexp
from pyconsul_agent.wire.serf import CONSUL_EVENT_VERSION, ConsulEvent, decode_consul_event, encode_consul_event

EVENTS_MAX = 256
REMOTE_EXEC = "_rexec"
_SHARED_FIELDS = ("id", "name", "node_filter", "service_filter", "tag_filter", "version")


class Event(Record):
    """A user event. `ltime` is serf's clock at delivery, or 0 in the response to the client that fired it."""

    id: str
    name: str
    payload: bytes | None = None
    node_filter: str = ""
    service_filter: str = ""
    tag_filter: str = ""
    version: int = CONSUL_EVENT_VERSION
    ltime: int = 0

    def encode(self) -> bytes:
        """Encode this event as the payload of a serf event."""
        shared_fields = {name: getattr(self, name) for name in _SHARED_FIELDS}
        return encode_consul_event(ConsulEvent(payload=self.payload or b"", **shared_fields))

    @property
    def index(self) -> int:
        """The index that blocking queries on the event list compare: the XOR of the two halves of the ID."""
        digits = self.id.replace("-", "")
        try:
            return int(digits[:16], 16) ^ int(digits[16:32], 16)
        except ValueError:
            return 1


def decode(serf_event: UserEvent) -> Event:
    """Decode an event that was delivered by gossip. Raises DecodeError."""
    consul_event = decode_consul_event(serf_event.payload)
    shared_fields = {name: getattr(consul_event, name) for name in _SHARED_FIELDS}
    return Event(payload=consul_event.payload or None, ltime=serf_event.lamport_time, **shared_fields)


def filter_problem(event: Event) -> str | None:
    """Return Consul's error message if an event's filters are invalid, or None if they are valid."""
    if event.tag_filter and not event.service_filter:
        return "Cannot provide tag filter without service filter"
    filters = (("node", event.node_filter), ("service", event.service_filter), ("tag", event.tag_filter))
    for kind, pattern in filters:
        try:
            if pattern:
                compile_regexp(pattern)
        except BadRegexp as error:
            return f"Invalid {kind} filter: {error}"
    return None


def _matches(pattern: str, text: str, budget: Budget) -> bool:
    """Return whether `text` contains a match. Nothing matches once the event's budget is exhausted."""
    try:
        return compile_regexp(pattern).matches(text, budget)
    except BadRegexp:
        return False


class Events:
    """The events that this agent has accepted, oldest first."""

    def __init__(self, node: str, services: Callable[[], Mapping[str, NodeService]]) -> None:
        self._node = node
        self._services = services
        self._recent_events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self.arrivals = Notifier()
        """Notified each time an event is stored."""

    def ingest(self, serf_event: UserEvent) -> Event | None:
        """Store and return an event, or return None if its filters are invalid or exclude this agent.

        A remote execution event is returned but never stored; the caller decides whether to run it. Raises DecodeError.
        """
        event = decode(serf_event)
        if filter_problem(event) or not self._targets_this_node(event):
            return None
        if event.name == REMOTE_EXEC:
            return event
        self._recent_events.append(event)
        self.arrivals.notify()
        return event

    def _targets_this_node(self, event: Event) -> bool:
        budget = Budget()
        if event.node_filter and not _matches(event.node_filter, self._node, budget):
            return False
        if not event.service_filter:
            return True
        for identity, service in self._services().items():
            if _matches(event.service_filter, identity, budget) and (
                not event.tag_filter or any(_matches(event.tag_filter, tag, budget) for tag in service.tags or ())
            ):
                return True
        return False

    def list(self, name: str = "") -> Sequence[Event]:
        """Return the stored events, optionally only those with the given name."""
        return [event for event in self._recent_events if not name or event.name == name]
