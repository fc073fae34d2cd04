"""Members of a gossip pool, as serf knows them."""

from __future__ import annotations

import enum
from collections.abc import Mapping

from pyconsul_agent.primitives.record import Record, field

RESTART_TAG = "pyconsul_restart"
"""The gossip tag of an agent that is about to restart. It is hidden from member lists."""


class MemberStatus(enum.IntEnum):
    """A member's status in serf. The numeric values are sent over RPC and the legacy CLI protocol."""

    NONE = 0
    ALIVE = 1
    LEAVING = 2
    LEFT = 3
    FAILED = 4

    @property
    def label(self) -> str:
        """The status as `consul members` prints it."""
        return self.name.lower()


class Member(Record, kw_only=True):
    """A member of a gossip pool. `protocol_*` are memberlist protocol versions, and `delegate_*` are serf versions."""

    name: str
    address: str
    port: int
    tags: Mapping[str, str] = field(default_factory=dict)
    status: MemberStatus = MemberStatus.NONE
    protocol_min: int = 1
    protocol_max: int = 5
    protocol_current: int = 2
    delegate_min: int = 2
    delegate_max: int = 5
    delegate_current: int = 4


class MemberEventKind(enum.Enum):
    """The kind of membership event. The value appears in log lines (`serf: EventMemberJoin: n ip`)."""

    JOIN = "Join"
    LEAVE = "Leave"
    FAILED = "Failed"
    UPDATE = "Update"
    REAP = "Reap"


class MemberEvent(Record):
    """A change in a pool's membership."""

    kind: MemberEventKind
    member: Member


class UserEvent(Record):
    """A user event that was delivered. `name` keeps its `consul:` prefix."""

    lamport_time: int
    name: str
    payload: bytes
    coalesce: bool
