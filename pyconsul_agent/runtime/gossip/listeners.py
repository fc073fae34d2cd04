"""Consul's own user events, and the callbacks that receive a node's gossip events."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.member import UserEvent

NEW_LEADER_EVENT = "consul:new-leader"
"""The name of the event that each new leader fires. Its payload is the leader's node name."""
RESTORED_EVENT = "pyconsul:restored"
"""The name of the event that the leader fires after it has restored a snapshot. Consul ignores it."""
USER_EVENT_PREFIX = "consul:event:"
"""The prefix that the names of user-fired events have on the wire."""


class Listeners(Record):
    """The agent's callbacks for user events, for restores, for elections, and for servers that appear or reappear."""

    user_event: Callable[[UserEvent], None]
    on_server_joined: Callable[[], None]
    on_wan_server_joined: Callable[[str], None]
    """Called with the datacenter of a server that has appeared in the WAN pool."""
    on_restored: Callable[[], None]
    on_leader_elected: Callable[[], None]
    """Called on a client agent when gossip announces a new leader."""
