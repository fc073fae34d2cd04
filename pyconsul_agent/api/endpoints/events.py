"""User events, which are broadcast to all agents by gossip. They are not persisted, and delivery is not guaranteed."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Unpack

from pyconsul_agent.api.calls import Call, Options, ReadOptions, encode_value, quote_name, read_call, write_call
from pyconsul_agent.api.operations import Group, M, operation
from pyconsul_agent.api.rows import json_key, list_parser, parser_for


@dataclass(frozen=True, slots=True)
class Event:
    """A user event. `lamport_time` orders the events within a datacenter, and is 0 in the result of `fire`."""

    id: str
    name: str
    payload: bytes
    node_filter: str
    service_filter: str
    tag_filter: str
    lamport_time: int = field(metadata=json_key("LTime"))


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
        return write_call(
            "PUT", f"/v1/event/fire/{quote_name(name)}", parser_for(Event), options, encode_value(payload), query
        )

    @operation
    def recent(self, name: str = "", **options: Unpack[ReadOptions]) -> Call[list[Event]]:
        """List the last 256 events that this agent has received, oldest first, optionally only those with `name`."""
        return read_call("/v1/event/list", list_parser(Event), options, {"name": name})
