"""User events, which are broadcast to all agents by gossip. They are not persisted, and delivery is not guaranteed."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Unpack

from pyconsul_agent.api.calls import Call, Options, ReadOptions, encoded, escaped, reading, writing
from pyconsul_agent.api.operations import Group, M, operation
from pyconsul_agent.api.rows import go, many, one


@dataclass(frozen=True, slots=True)
class Event:
    """A user event. `lamport_time` orders the events within a datacenter, and is 0 in the result of `fire`."""

    id: str
    name: str
    payload: bytes
    node_filter: str
    service_filter: str
    tag_filter: str
    lamport_time: int = field(metadata=go("LTime"))


class Events(Group[M]):
    """Operations on user events. Available as `consul.events`."""

    @operation
    def fire(
        self,
        name: str,
        payload: str | bytes = b"",
        *,
        node: str = "",
        service: str = "",
        tag: str = "",
        **options: Unpack[Options],
    ) -> Call[Event]:
        """Send an event to the agents whose node, services and tags match these regular expressions."""
        query = {"node": node, "service": service, "tag": tag}
        return writing("PUT", f"/v1/event/fire/{escaped(name)}", one(Event), options, encoded(payload), query)

    @operation
    def recent(self, name: str = "", **options: Unpack[ReadOptions]) -> Call[list[Event]]:
        """List the last 256 events that this agent has received, oldest first, optionally only those with `name`."""
        return reading("/v1/event/list", many(Event), options, {"name": name})
