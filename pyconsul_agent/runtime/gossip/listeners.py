"""Consul's own user events, and the callbacks that hear a node's gossip events."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.record import Record
from pyconsul_agent.structs.member import UserEvent

NEW_LEADER = "consul:new-leader"
"""Fired by each new leader; the payload is its node name."""
USER_EVENT_PREFIX = "consul:event:"
"""What users fire carries this prefix on the wire."""


class Listeners(Record):
    """The agent above a node: told of user events, and of servers that (re)appeared."""

    user_event: Callable[[UserEvent], None]
    server_appeared: Callable[[], None]
    wan_server_appeared: Callable[[str], None]
    """With its datacenter."""
