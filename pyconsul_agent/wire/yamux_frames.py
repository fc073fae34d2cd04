"""The frame format of yamux, and the events that a session reports.

Every frame starts with 12 bytes, big-endian:

| version u8 = 0 | type u8 | flags u16 | stream u32 | length u32 |

    >>> encode_header(FrameType.WINDOW_UPDATE, SYN, 1, 0).hex()
    '000100010000000100000000'

`length` is the payload size in a data frame, the number of bytes granted in a window update, an opaque value to echo in
a ping, and a reason code in a go-away frame.
"""

from __future__ import annotations

import enum
import struct

from pyconsul_agent.primitives.record import Record

HEADER = struct.Struct(">BBHII")
VERSION = 0

SYN = 1
ACK = 2
FIN = 4
RST = 8


class FrameType(enum.IntEnum):
    """The second byte of a frame."""

    DATA = 0
    WINDOW_UPDATE = 1
    PING = 2
    GO_AWAY = 3


class GoAwayCode(enum.IntEnum):
    """The reason code in a go-away frame, which is sent in the length field."""

    NORMAL = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2


def encode_header(kind: int, flags: int, stream: int, length: int) -> bytes:
    """Encode a frame header. In a data frame, `length` bytes follow it."""
    return HEADER.pack(VERSION, kind, flags, stream, length)


class StreamOpened(Record):
    """The peer opened a stream. Call `accept` or `reset` for it. Data may arrive before either is called."""

    stream: int


class StreamAcked(Record):
    """The peer accepted a locally opened stream."""

    stream: int


class StreamData(Record):
    """Data received on a stream. Report it to `consume` once it has been processed."""

    stream: int
    data: bytes


class StreamFinished(Record):
    """The peer has finished sending on this stream."""

    stream: int


class StreamReset(Record):
    """The peer reset the stream, so no more data can be sent or received on it."""

    stream: int


class StreamDrained(Record):
    """Everything given to `send` has been framed."""

    stream: int


class GoneAway(Record):
    """The peer no longer accepts new streams. Existing streams are unaffected."""


class SessionEnded(Record):
    """The session and all of its streams have ended. This is always the last event."""

    reason: str


Event = StreamOpened | StreamAcked | StreamData | StreamFinished | StreamReset | StreamDrained | GoneAway | SessionEnded
