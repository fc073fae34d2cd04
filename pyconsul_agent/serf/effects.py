"""The effects that serf emits for its driver. Member and user events are defined in `structs.member`."""

from __future__ import annotations

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.member import MemberEvent, UserEvent
from pyconsul_agent.swim.effects import LogLine
from pyconsul_agent.swim.keyring import Keyring
from pyconsul_agent.wire.gossip import Address


class SendUserMessage(Record):
    """An effect that sends `data` to a single address with `Swim.send_user_message`."""

    to: Address
    data: bytes


class Reconnect(Record):
    """An effect that silently tries to reconnect to a failed member."""

    name: str
    to: Address


class AppendSnapshot(Record):
    """Append text to the snapshot file. `sync` means that it must reach the disk before anything else."""

    text: str
    sync: bool = False


class ReplaceSnapshot(Record):
    """Replace the snapshot file, atomically."""

    text: str


class IntentSent(Record):
    """The broadcast with this ticket has been fully transmitted, or has timed out."""

    ticket: int
    timed_out: bool


class QueryReceived(Record):
    """An incoming query for the application, which responds with `Serf.respond`."""

    ltime: int
    id: int
    name: str
    payload: bytes
    source_node: str


class QueryAnswered(Record):
    """A node has responded to our query with `payload`, or has only acknowledged it (None)."""

    id: int
    node: str
    payload: bytes | None


class QueryFinished(Record):
    """A query sent by this node has reached its deadline."""

    id: int


class NameLost(Record):
    """This node lost the vote on its name (`agreed` of `answers` were in favor), and must stop."""

    answers: int
    agreed: int


class KeyringChanged(Record):
    """Use this keyring from now on, and save it to its file."""

    keyring: Keyring


SerfEffect = (
    MemberEvent
    | UserEvent
    | QueryReceived
    | QueryAnswered
    | QueryFinished
    | NameLost
    | KeyringChanged
    | SendUserMessage
    | Reconnect
    | AppendSnapshot
    | ReplaceSnapshot
    | IntentSent
    | LogLine
)
