"""Encodes and incrementally decodes gossip over TCP, which carries one message in each direction.

| message   | layout after the type byte |
|-----------|----------------------------|
| push/pull | map {Nodes, UserStateLen, Join}, Nodes x node state map, UserStateLen raw bytes |
| user      | map {UserMsgLen}, raw bytes |
| others    | one map |

A message may be wrapped in compression (type 9), and then in encryption (type 10). A stream has no length prefix, so
the reader parses bytes as they arrive. Counts are validated before use, and lists grow only as entries arrive.
Protocol: docs/internals/gossip.md, section 6.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgpack

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.base import wire
from pyconsul_agent.wire.gossip import (
    CLASS_BY_TYPE,
    UNPACK_ERRORS,
    ErrorReply,
    MessageType,
    PacketMessage,
    PushNodeState,
    PushPull,
    StreamMessage,
    UserMessage,
    bounded_unpacker,
    convert_checked,
    encode_message,
    encode_state,
)
from pyconsul_agent.wire.gossip_crypto import (
    REMOTE_ENCRYPTED_ERROR,
    REMOTE_UNENCRYPTED_ERROR,
    STREAM_HEADER_LENGTH,
    Cipher,
    StreamRefused,
    open_stream_block,
    seal_stream,
    stream_block_length,
)
from pyconsul_agent.wire.gossip_packet import STREAM_OUTPUT_MAX, compress_message, decompress_buffer, label_header
from pyconsul_agent.wire.msgpack import encode

NODES_MAX = 1_048_576
USER_STATE_MAX = 20 * 1024 * 1024
STREAM_BYTES_MAX = STREAM_OUTPUT_MAX
"""The maximum size of one message, both as sent and decompressed."""
COMPRESS_BELOW_BYTES = 64 * 1024
"""The size limit for compressing a stream message.

Peers also accept uncompressed messages, and compressing a larger one in Python would block the event loop.
"""

_SINGLE_VALUE_TYPES = frozenset({MessageType.PING, MessageType.ACK, MessageType.ERROR})


class PushPullHeader(Record):
    """The header of a push/pull message."""

    nodes: int = wire("Nodes", 0)
    user_state_length: int = wire("UserStateLen", 0)
    join: bool = wire("Join", False)


class UserStreamHeader(Record):
    """The header of a user message on a stream."""

    length: int = wire("UserMsgLen", 0)


# --- writing --------------------------------------------------------------------------------------------------


def encode_stream(message: StreamMessage) -> bytes:
    """Encode a stream message without wrappers."""
    if isinstance(message, PushPull):
        header = PushPullHeader(len(message.states), len(message.user_state), message.join)
        return b"".join((b"\x06", encode(header), *map(encode_state, message.states), message.user_state))
    if isinstance(message, UserMessage):
        return b"\x08" + encode(UserStreamHeader(len(message.data))) + message.data
    packet_message: PacketMessage = message
    return encode_message(packet_message)


def wrap_stream(
    message: bytes, cipher: Cipher | None, nonce: bytes, *, label: bytes = b"", opens: bool, compress: bool = True
) -> bytes:
    """Compress and encrypt an encoded stream message. `opens` adds the label header, for a stream that we opened."""
    if compress and len(message) < COMPRESS_BELOW_BYTES:
        message = compress_message(message)
    if cipher is not None:
        message = seal_stream(message, cipher, nonce, label)
    return label_header(label) + message if opens else message


# --- reading --------------------------------------------------------------------------------------------------


class StreamReader:
    """Incrementally reads one message from a stream.

    `feed` returns the message once it is complete, and None until then. It raises StreamRefused if the peer should
    receive an error message, and DecodeError for other failures. Bytes after the message are ignored.
    """

    def __init__(
        self, ciphers: Sequence[Cipher] = (), *, label: bytes = b"", verify_incoming: bool = True, opened: bool = False
    ) -> None:
        """Set `opened` if we opened the stream, in which case the peer's response has no label header."""
        self._ciphers = tuple(ciphers)
        self._label = label
        self._verify_incoming = verify_incoming
        self._has_read_label = opened
        self._head = bytearray()  # bytes whose type is not known yet, or part of an encrypted block
        self._body_parser: _BodyParser | None = None
        self._bytes_received = 0

    def feed(self, data: bytes) -> StreamMessage | None:
        """Consume the next bytes. Return the message once it is complete, or else None."""
        self._bytes_received += len(data)
        if self._bytes_received > STREAM_BYTES_MAX:
            raise DecodeError(f"stream message is longer than {STREAM_BYTES_MAX} bytes")
        if self._body_parser is not None:
            return self._body_parser.feed(data)
        self._head += data
        if not self._has_read_label and not self._take_label():
            return None
        if not self._head:
            return None
        if self._head[0] == MessageType.ENCRYPT:
            return self._feed_encrypted()
        if self._ciphers and self._verify_incoming:
            raise StreamRefused(REMOTE_UNENCRYPTED_ERROR)
        self._body_parser = _BodyParser()
        message = self._body_parser.feed(bytes(self._head))
        self._head.clear()
        return message

    def _take_label(self) -> bool:
        head = self._head
        if not head:
            return False
        if head[0] != MessageType.HAS_LABEL:
            label = b""
            end = 0
        else:
            if len(head) < 2 or len(head) < 2 + head[1]:
                return False
            end = 2 + head[1]
            label = bytes(head[2:end])
            if not label:
                raise DecodeError("label header contains an empty label")
        if label != self._label:
            raise DecodeError("stream label does not match")
        del head[:end]
        self._has_read_label = True
        return True

    def _feed_encrypted(self) -> StreamMessage | None:
        if not self._ciphers:
            raise StreamRefused(REMOTE_ENCRYPTED_ERROR)
        if len(self._head) < STREAM_HEADER_LENGTH:
            return None
        header = bytes(self._head[:STREAM_HEADER_LENGTH])
        end = STREAM_HEADER_LENGTH + stream_block_length(header)
        if len(self._head) < end:
            return None
        plaintext = open_stream_block(header, bytes(self._head[STREAM_HEADER_LENGTH:end]), self._ciphers, self._label)
        self._head.clear()
        return decode_stream(plaintext)


def decode_stream(data: bytes) -> StreamMessage:
    """Decode a complete, unencrypted stream message. Raises DecodeError if it is malformed or truncated."""
    message = _BodyParser().feed(data) if data else None
    if message is None:
        raise DecodeError("stream message is truncated")
    return message


class _BodyParser:
    """Parses an unwrapped message: a type byte, followed by the msgpack values and raw bytes for that type."""

    def __init__(self, may_compress: bool = True) -> None:
        self._may_compress = may_compress
        self._message_type: int | None = None
        self._unpacker: Any = bounded_unpacker(STREAM_BYTES_MAX)
        self._header: PushPullHeader | UserStreamHeader | None = None
        self._node_states: list[PushNodeState] = []
        self._raw = bytearray()

    def feed(self, data: bytes) -> StreamMessage | None:
        if self._message_type is None and data:
            self._message_type = data[0]
            data = data[1:]
        self._feed_unpacker(data)
        match self._message_type:
            case MessageType.PUSH_PULL:
                return self._parse_push_pull()
            case MessageType.USER:
                return self._parse_user()
            case MessageType.COMPRESS if self._may_compress:
                return self._parse_compressed()
            case kind if kind in _SINGLE_VALUE_TYPES:
                value = self._next_value()
                return None if value is None else convert_checked(CLASS_BY_TYPE[int(kind)], value.value)
        raise DecodeError(f"invalid stream message type {self._message_type}")

    def _feed_unpacker(self, data: bytes) -> None:
        try:
            self._unpacker.feed(data)
        except UNPACK_ERRORS as error:
            raise DecodeError("stream message is too long") from error

    def _next_value(self) -> _UnpackedValue | None:
        try:
            return _UnpackedValue(self._unpacker.unpack())
        except msgpack.OutOfData:
            return None
        except UNPACK_ERRORS as error:
            raise DecodeError(f"malformed msgpack: {type(error).__name__}: {error}"[:200]) from error

    def _parse_push_pull(self) -> PushPull | None:
        header = self._header
        if header is None:
            value = self._next_value()
            if value is None:
                return None
            header = self._header = convert_checked(PushPullHeader, value.value)
            if not 0 <= header.nodes <= NODES_MAX:
                raise DecodeError(f"push/pull announces {header.nodes} nodes")
            _check_raw_length(header.user_state_length)
        assert isinstance(header, PushPullHeader)
        while len(self._node_states) < header.nodes:
            value = self._next_value()
            if value is None:
                return None
            self._node_states.append(convert_checked(PushNodeState, value.value))
        if not self._raw_complete(header.user_state_length):
            return None
        return PushPull(header.join, tuple(self._node_states), bytes(self._raw))

    def _parse_user(self) -> UserMessage | None:
        header = self._header
        if header is None:
            value = self._next_value()
            if value is None:
                return None
            header = self._header = convert_checked(UserStreamHeader, value.value)
            _check_raw_length(header.length)
        assert isinstance(header, UserStreamHeader)
        return UserMessage(bytes(self._raw)) if self._raw_complete(header.length) else None

    def _parse_compressed(self) -> StreamMessage | None:
        value = self._next_value()
        if value is None:
            return None
        inner_message = _BodyParser(may_compress=False).feed(decompress_buffer(value.value, STREAM_OUTPUT_MAX))
        if inner_message is None:
            raise DecodeError("compressed stream message is truncated")
        return inner_message

    def _raw_complete(self, length: int) -> bool:
        missing_bytes = length - len(self._raw)
        if missing_bytes > 0:
            self._raw += self._unpacker.read_bytes(missing_bytes)
        return len(self._raw) >= length


class _UnpackedValue(Record):
    """A wrapper for an unpacked value, to distinguish nil from no value."""

    value: Any


def _check_raw_length(length: int) -> None:
    if not 0 <= length <= USER_STATE_MAX:
        raise DecodeError(f"invalid announced user state length: {length} bytes")


def error_reply(error: StreamRefused) -> bytes:
    """Encode the error message, without wrappers, for a rejected stream."""
    return encode_message(ErrorReply(error.reason))
