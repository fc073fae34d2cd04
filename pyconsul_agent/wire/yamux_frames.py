"""The frame format of yamux, and the events that a session reports.

Every frame starts with 12 bytes, big-endian:

| version u8 = 0 | type u8 | flags u16 | stream u32 | length u32 |

    >>> encode_header(FrameType.WINDOW_UPDATE, SYN, 1, 0).hex()
    '000100010000000100000000'

For data, `length` bytes follow; for a window update it is the number of bytes granted, for a ping any value, which is
echoed, for go-away a code.
"""

from __future__ import annotations

import enum
import struct

from pyconsul_agent.record import Record

HEADER = struct.Struct(">BBHII")
VERSION = 0

SYN, ACK, FIN, RST = 1, 2, 4, 8


class FrameType(enum.IntEnum):
    """The second byte of a frame."""

    DATA = 0
    WINDOW_UPDATE = 1
    PING = 2
    GO_AWAY = 3


class GoAwayCode(enum.IntEnum):
    """Why a peer wants no new streams (its frame's length field)."""

    NORMAL = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2


def encode_header(kind: int, flags: int, stream: int, length: int) -> bytes:
    """Encode a frame header. In a data frame, `length` bytes follow it."""
    return HEADER.pack(VERSION, kind, flags, stream, length)


class StreamOpened(Record):
    """The peer opened a stream. `accept` or `reset` it; its data may come before that."""

    stream: int


class StreamAcked(Record):
    """The peer accepted a stream opened here."""

    stream: int


class StreamData(Record):
    """Data received on a stream. Report it to `consume` once it has been processed."""

    stream: int
    data: bytes


class StreamFinished(Record):
    """The peer sends no more on this stream."""

    stream: int


class StreamReset(Record):
    """The peer dropped the stream; nothing more comes or goes on it."""

    stream: int


class StreamDrained(Record):
    """Everything given to `send` has been framed."""

    stream: int


class GoneAway(Record):
    """The peer takes no new streams; those that exist go on."""


class SessionEnded(Record):
    """The session is over and all its streams with it. The last event."""

    reason: str


Event = StreamOpened | StreamAcked | StreamData | StreamFinished | StreamReset | StreamDrained | GoneAway | SessionEnded
