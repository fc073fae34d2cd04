"""Members of a gossip pool, as serf knows them."""

from __future__ import annotations

import enum
from collections.abc import Mapping

from pyconsul_agent.record import Record, field

OURS = "pyconsul"
"""The tag with our release. Earlier releases have "1" there, on servers that present a later version, or no tag."""
ABILITIES = "pyconsul_can"
"""The tag in which a server lists, with commas, what it can do that 0.3.0 cannot. Lists of members never show it."""
KEY_EXPIRY = "expiry"
HISTORY_PREFIXES = "prefixes"
"""Its journal follows the cluster's setting of kept prefixes, and can forget a prefix."""
ON_DEMAND_VIRTUAL_IPS = "vips"
"""It supports virtual IPs whatever version it presents, and enables them at the first use of transparent mode."""
MESH_FIELDS = "meshfields"
"""It stores and enforces `later_mesh_fields`, `gateway_filters` and `file_system_certificates` of `Presented`."""
SERVER_ABILITIES = (KEY_EXPIRY, HISTORY_PREFIXES, ON_DEMAND_VIRTUAL_IPS, MESH_FIELDS)


class MemberStatus(enum.IntEnum):
    """Serf's view of a member; the numbers travel in RPC and the old CLI protocol."""

    NONE = 0
    ALIVE = 1
    LEAVING = 2
    LEFT = 3
    FAILED = 4

    @property
    def word(self) -> str:
        """The status as `consul members` prints it."""
        return self.name.lower()


class Member(Record, kw_only=True):
    """One member. `protocol_*` are memberlist's versions, `delegate_*` serf's."""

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


def release_of(member: Member) -> str:
    """Return the pyconsul release that a member runs, or "" for Consul and for releases that do not report it."""
    release = member.tags.get(OURS, "")
    return "" if release == "1" else release


class MemberEventKind(enum.Enum):
    """What happened to members; the value is the word in log lines (`serf: EventMemberJoin: n ip`)."""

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
