"""The failure detector's node record, and its effects for the driver and the layer above, to be done in order."""

from __future__ import annotations

import enum

from pyconsul_agent.record import Record
from pyconsul_agent.wire.gossip import Address, NodeState


class Node(Record, kw_only=True):
    """One member as this node knows it. A change replaces the record in `Membership.nodes`."""

    name: str
    address: str
    port: int
    meta: bytes | None = None
    """Opaque bytes of the layer above (serf's tags); at most `META_BYTES_MAX`."""
    versions: bytes = b""
    """PMin PMax PCur DMin DMax DCur: the lowest, highest and current version of memberlist and of its delegate."""
    incarnation: int = 0
    """Orders the news about this member; only the member itself counts it up. An alive message needs a higher number to
    take effect, a suspect or dead message at least the same. It can fall only when the name moves to another address.
    """
    state: NodeState = NodeState.DEAD
    """ALIVE -> SUSPECT, and either -> DEAD or LEFT. Only an alive message leads back, and always to ALIVE."""
    changed_at: float = 0.0
    """When `state` last changed here, in monotonic seconds."""

    @property
    def endpoint(self) -> Address:
        """Where its packets go."""
        return (self.address, self.port)

    @property
    def is_gone(self) -> bool:
        """Dead or left."""
        return self.state >= NodeState.DEAD

    @property
    def protocol_max(self) -> int:
        """The highest memberlist protocol it understands: 3 answers TCP pings, 4 sends nacks, 5 checks CRCs."""
        return self.versions[1] if len(self.versions) > 1 else 0


class StreamPurpose(enum.Enum):
    """Why a TCP connection is opened."""

    PUSH_PULL = "push/pull"
    PING = "ping"


class SendPacket(Record):
    """Send one datagram: label and encryption are the driver's, everything inside is done."""

    to: Address
    data: bytes


class OpenStream(Record):
    """Dial `to`, write `request` (compressed and encrypted by the driver), read one message, all by `deadline` (s).

    The outcome comes back as `Swim.stream_answered(id, ...)` or `Swim.stream_failed(id, ...)`, exactly once.
    """

    id: int
    purpose: StreamPurpose
    to: Address
    node: str
    request: bytes
    deadline: float


class NotifyJoin(Record):
    """A node came (back) to life."""

    node: Node


class NotifyLeave(Record):
    """A node is gone; `node.state` says dead or left."""

    node: Node


class NotifyUpdate(Record):
    """A living node changed its meta."""

    node: Node


class NotifyConflict(Record):
    """Two nodes claim one name; nothing was changed."""

    existing: Node
    other: Node


class Deliver(Record):
    """A message of the layer above (without the type byte)."""

    data: bytes
    source: Address


class MergeRemoteState(Record):
    """The other side's state of the layer above, from a push/pull whose node states are merged already."""

    data: bytes
    join: bool


class PingComplete(Record):
    """A direct UDP probe was answered in time."""

    node: Node
    rtt_s: float
    payload: bytes


class JoinFinished(Record):
    """One target of `join` was merged (`error` None) or not."""

    id: int
    to: Address
    error: str | None


class BroadcastFinished(Record):
    """What `leave` or `update_meta` announced has had all its transmissions, or the time-out came first."""

    ticket: int
    timed_out: bool


class LogLevel(enum.Enum):
    """As the log's method is called."""

    DEBUG = "debug"
    INFO = "info"
    WARN = "warn"
    ERROR = "error"


class LogLine(Record):
    """Something for the operator. `event` is a name of the event table, or "" for a plain message."""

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
    | Deliver
    | MergeRemoteState
    | PingComplete
    | JoinFinished
    | BroadcastFinished
    | LogLine
)


def log_line(level: LogLevel, message: str, **pairs: object) -> LogLine:
    """A plain message."""
    return LogLine(level, message, tuple(pairs.items()))


def log_event(name: str, /, **fields: object) -> LogLine:
    """An event of the table in `env.log`."""
    return LogLine(LogLevel.INFO, "", tuple(fields.items()), event=name)
