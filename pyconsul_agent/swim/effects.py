"""The failure detector's node record, and the effects that the driver and the layer above must handle in order."""

from __future__ import annotations

import enum

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.wire.gossip import Address, NodeState


class Node(Record, kw_only=True):
    """One member as this node knows it. A change replaces the record in `Membership.nodes`."""

    name: str
    address: str
    port: int
    meta: bytes | None = None
    """Opaque metadata from the layer above (serf's tags), up to `META_BYTES_MAX` bytes."""
    versions: bytes = b""
    """PMin PMax PCur DMin DMax DCur: the lowest, highest and current version of memberlist and of its delegate."""
    incarnation: int = 0
    """The counter that orders updates about this member.

    Only the member itself increments it. An alive message needs a higher number to take effect, and a suspect or dead
    message needs at least the same number. It can decrease only when the name moves to another address.
    """
    state: NodeState = NodeState.DEAD
    """The member's state.

    ALIVE can change to SUSPECT, and either can change to DEAD or LEFT. Only an alive message reverses this, always to
    ALIVE.
    """
    changed_at: float = 0.0
    """When `state` last changed here, in monotonic seconds."""

    @property
    def endpoint(self) -> Address:
        """The address and port to send packets to."""
        return (self.address, self.port)

    @property
    def is_gone(self) -> bool:
        """Whether the member is dead or has left."""
        return self.state >= NodeState.DEAD

    @property
    def protocol_max(self) -> int:
        """The highest memberlist protocol version that the member supports.

        Version 3 adds TCP pings, 4 adds nacks, and 5 adds CRCs.
        """
        return self.versions[1] if len(self.versions) > 1 else 0


class StreamPurpose(enum.Enum):
    """Why a TCP connection is opened."""

    PUSH_PULL = "push/pull"
    PING = "ping"


class SendPacket(Record):
    """Send one datagram. It is complete except for the label and encryption, which the driver adds."""

    to: Address
    data: bytes


class OpenStream(Record):
    """Dial `to`, write `request` (compressed and encrypted by the driver), read one message, all by `deadline` (s).

    The outcome comes back as `Swim.handle_stream_response(id, ...)` or `Swim.stream_failed(id, ...)`, exactly once.
    """

    id: int
    purpose: StreamPurpose
    to: Address
    node: str
    request: bytes
    deadline: float


class NotifyJoin(Record):
    """A node has joined, or is alive again."""

    node: Node


class NotifyLeave(Record):
    """A node has failed or left. `node.state` indicates which."""

    node: Node


class NotifyUpdate(Record):
    """A live node has changed its metadata."""

    node: Node


class NotifyConflict(Record):
    """Two nodes claim the same name. The member list is unchanged."""

    existing: Node
    other: Node


class DeliverUserMessage(Record):
    """A message for the layer above, without its type byte."""

    data: bytes
    source: Address


class MergeRemoteState(Record):
    """The peer's upper-layer state, from a push/pull whose node states have already been merged."""

    data: bytes
    join: bool


class PingComplete(Record):
    """A direct UDP probe was answered in time."""

    node: Node
    rtt_s: float
    payload: bytes


class JoinFinished(Record):
    """The outcome for one target of `join`. `error` is None if its state was merged."""

    id: int
    to: Address
    error: str | None


class BroadcastFinished(Record):
    """The broadcast from `leave` or `update_meta` has been fully transmitted, or has timed out."""

    ticket: int
    timed_out: bool


class LogLevel(enum.Enum):
    """A log level. Its value is the name of the logger's method."""

    DEBUG = "debug"
    INFO = "info"
    WARN = "warn"
    ERROR = "error"


class LogLine(Record):
    """A log line for the operator. `event` is a name from the event table, or "" for a plain message."""

    level: LogLevel
    message: str
    pairs: tuple[tuple[str, object], ...] = ()
    event: str = ""


Effect = (
    SendPacket
    | OpenStream
    | NotifyJoin
    | NotifyLeave
    | NotifyUpdate
    | NotifyConflict
    | DeliverUserMessage
    | MergeRemoteState
    | PingComplete
    | JoinFinished
    | BroadcastFinished
    | LogLine
)


def log_line(level: LogLevel, message: str, **pairs: object) -> LogLine:
    """Build a log line with a plain message."""
    return LogLine(level, message, tuple(pairs.items()))


def log_event(name: str, /, **fields: object) -> LogLine:
    """Build a log line for an event from the table in `aio.log`."""
    return LogLine(LogLevel.INFO, "", tuple(fields.items()), event=name)
