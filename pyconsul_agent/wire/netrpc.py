"""net/rpc over msgpack as Consul speaks it on port 8300 (docs/internals/rpc.md#net-rpc).

Each request and response is two msgpack values, a header and a body. There is no other framing, so `MessageReader`
finds where they end without decoding them. It returns the body as raw bytes, which can be forwarded unchanged.

    >>> encode_request(1, "Status.Ping", EMPTY_BODY).hex()
    '82a353657101ad536572766963654d6574686f64ab5374617475732e50696e6780'

Error messages are part of the protocol, because clients of every version match on them.
"""

from __future__ import annotations

import enum
import re
from functools import lru_cache
from io import BytesIO

import msgpack

from pyconsul_agent.errors import UNSENT_PREFIX, DecodeError, RPCError, truncate_message
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.base import newer_field, wire
from pyconsul_agent.wire.msgpack import decode, encode

BODY_BYTES_MAX = 64 * 1024 * 1024
REPLY_BYTES_MAX = 2000 * 1024 * 1024
"""The maximum size of a server's reply, which may hold all keys. With its header, it fits a signed 32-bit size."""
METHOD_CACHE_SIZE = 512
"""How many encoded method names are cached. Every call writes the name in both headers."""
CACHED_METHOD_LENGTH_MAX = 64
HEADER_BYTES_MAX = 256 * 1024
"""The maximum header size. It is large because a response header contains the error message, which may be long."""

EMPTY_BODY = b"\x80"
"""An empty map: the request of `Status.Ping`, the reply of methods without one, and the body of every error."""

UINT_PATTERN = rb"[\x00-\x7f]|\xcc.|\xcd..|\xce.{4}|\xcf.{8}"
"""A pattern for msgpack's unsigned integers."""
_REQUEST_HEADER_PATTERN = patterns.pattern(rb"\x82\xa3Seq(?:%b)\xadServiceMethod[\xa0-\xbf]" % UINT_PATTERN, re.DOTALL)
SHORT_BYTES_MAX = 64 * 1024


class FirstByte(enum.IntEnum):
    """The first byte that a client sends on a new connection, which selects the protocol."""

    CONSUL = 0
    RAFT = 1
    MUXADO = 2
    TLS = 3
    YAMUX = 4
    SNAPSHOT = 5
    GOSSIP = 6
    TLS_INSECURE = 7
    GRPC = 8
    RAFT_FORWARDING = 9


class RequestHeader(Record):
    """The header of a request. The caller chooses `seq`, and the response echoes it."""

    seq: int = wire("Seq", 0)
    method: str = wire("ServiceMethod", "")


class ResponseHeader(Record):
    """The header of a response. `error` is empty on success."""

    error: str = wire("Error", "")
    seq: int = wire("Seq", 0)
    method: str = wire("ServiceMethod", "")
    code: str = newer_field("Code", "")
    """The code of an error that pyconsul defines."""


def encode_request(seq: int, method: str, body: bytes) -> bytes:
    """Encode a request. `body` is one encoded msgpack value."""
    return b"\x82\xa3Seq%b%b%b" % (_encode_seq(seq), _method_field(method), body)


def encode_response(header: RequestHeader, body: bytes) -> bytes:
    """Encode a successful response to the request with `header`."""
    return b"\x83\xa5Error\xa0\xa3Seq%b%b%b" % (_encode_seq(header.seq), _method_field(header.method), body)


def encode_error(header: RequestHeader, text: str, code: str = "") -> bytes:
    """Encode an error response. Empty text would mean success, so it is replaced with a default."""
    return (
        encode(ResponseHeader(truncate_message(text) or "unknown error", header.seq, header.method, code)) + EMPTY_BODY
    )


def split_request(data: bytes) -> tuple[bytes, str, bytes] | None:
    """Return (fields that the response echoes, method name, remaining bytes), or None for an unusual header."""
    match = _REQUEST_HEADER_PATTERN.match(data)
    if match is None:
        return None
    start_offset = match.end()
    end = start_offset + data[start_offset - 1] - 0xA0
    return data[1:end], data[start_offset:end].decode("latin-1"), data[end:]


def echo_response(header_tail: bytes, outcome: bytes | RPCError) -> bytes:
    """Encode a response like `encode_response` or `encode_error`, given the request header without its first byte."""
    if isinstance(outcome, bytes):
        return b"\x83\xa5Error\xa0%b%b" % (header_tail, outcome)
    text = encode(truncate_message(str(outcome)) or "unknown error")
    if outcome.error_code:
        return b"\x84\xa4Code%b\xa5Error%b%b%b" % (encode(outcome.error_code), text, header_tail, EMPTY_BODY)
    return b"\x83\xa5Error%b%b%b" % (text, header_tail, EMPTY_BODY)


def _encode_seq(seq: int) -> bytes:
    if 2**16 <= seq < 2**32:
        return b"\xce" + seq.to_bytes(4, "big")
    if 2**8 <= seq < 2**16:
        return b"\xcd" + seq.to_bytes(2, "big")
    return bytes((seq,)) if 0 <= seq < 128 else encode(seq)


def _method_field(method: str) -> bytes:
    return _encode_method_cached(method) if len(method) <= CACHED_METHOD_LENGTH_MAX else _encode_method(method)


def _encode_method(method: str) -> bytes:
    """Encode the `ServiceMethod` field, which ends both headers."""
    return b"\xadServiceMethod" + encode(method)


_encode_method_cached = lru_cache(maxsize=METHOD_CACHE_SIZE)(_encode_method)


class WholeValueCheck:
    """Checks whether short byte strings hold exactly one msgpack value, reusing one unpacker."""

    def __init__(self) -> None:
        self._unpacker: msgpack.Unpacker | None = None

    def is_complete(self, data: bytes) -> bool:
        """Return whether `data` is exactly one msgpack value. Always False above SHORT_BYTES_MAX."""
        if len(data) > SHORT_BYTES_MAX:
            return False
        unpacker, self._unpacker = self._unpacker, None
        if unpacker is None:
            unpacker = msgpack.Unpacker(read_size=1024)
        end = unpacker.tell() + len(data)
        try:
            unpacker.feed(data)
            unpacker.skip()
        except ValueError, msgpack.UnpackException:
            return False
        if unpacker.tell() == end:
            self._unpacker = unpacker
        return self._unpacker is not None


class MessageReader[HeaderT]:
    """Splits a byte stream into (header, body bytes) pairs. The stream is unusable after a DecodeError.

    No unpacker is kept between messages, because each uses 44 KiB and most streams on a busy agent are idle in blocking
    queries.
    """

    def __init__(self, header_type: type[HeaderT], *, body_bytes_max: int = BODY_BYTES_MAX) -> None:
        self._header_type = header_type
        self._body_bytes_max = body_bytes_max
        self._unpacker: msgpack.Unpacker | None = None
        self._buffer = bytearray()
        self._partial_value: BytesIO | None = None
        """The start of a large value, preceding `_buffer`. BytesIO can return its contents without copying them."""
        self._consumed_bytes = 0
        self._header: HeaderT | None = None

    @property
    def buffered(self) -> int:
        """The number of bytes that have been fed but not yet returned."""
        return len(self._buffer) + (0 if self._partial_value is None else self._partial_value.tell())

    @property
    def header(self) -> HeaderT | None:
        """The header of the message whose body is incomplete."""
        return self._header

    @property
    def is_mid_message(self) -> bool:
        """Whether a partial message is buffered."""
        return bool(self._buffer) or self._header is not None or self._partial_value is not None

    def feed(self, data: bytes) -> None:
        """Buffer bytes, which may be split anywhere. Raises DecodeError if far more than one message is buffered."""
        if self._unpacker is None:
            self._unpacker = msgpack.Unpacker(
                raw=True, strict_map_key=False, max_buffer_size=self._body_bytes_max + HEADER_BYTES_MAX + 2**20
            )
            self._consumed_bytes = 0
        try:
            self._unpacker.feed(data)
        except msgpack.BufferFull as error:
            raise DecodeError("message too large") from error
        self._buffer += data

    def next(self) -> tuple[HeaderT, bytes] | None:
        """Return the next complete message, or None. Raises DecodeError."""
        if self._header is None:
            raw = self._next_value(HEADER_BYTES_MAX)
            if raw is None:
                return None
            self._header = self._decode_header(raw)
        body = self._next_value(self._body_bytes_max)
        if body is None:
            return None
        header, self._header = self._header, None
        if not self._buffer:
            self._unpacker = None
        return header, body

    def _decode_header(self, raw: bytes) -> HeaderT:
        if raw[0] & 0xF0 != 0x80 and raw[0] not in (0xDE, 0xDF):
            raise DecodeError("an RPC header must be a map")
        return decode(self._header_type, raw)

    def _next_value(self, bytes_max: int) -> bytes | None:
        """Return the next value's bytes.

        `skip` resumes where it stopped, so a slowly arriving value is scanned once.
        """
        if self._unpacker is None:
            return None
        try:
            self._unpacker.skip()
        except msgpack.OutOfData:
            if self.buffered > bytes_max:
                raise DecodeError("message too large") from None
            if len(self._buffer) > SHORT_BYTES_MAX:
                self._partial_value = self._partial_value or BytesIO()
                self._partial_value.write(self._buffer)
                self._buffer.clear()
            return None
        except (ValueError, msgpack.UnpackException, RecursionError) as error:
            raise DecodeError(f"malformed msgpack: {type(error).__name__}") from error
        end = self._unpacker.tell() - self._consumed_bytes
        if end > bytes_max:
            raise DecodeError("message too large")
        self._consumed_bytes += end
        partial_value, self._partial_value = self._partial_value, None
        end -= 0 if partial_value is None else partial_value.tell()
        raw = bytes(memoryview(self._buffer)[:end])
        del self._buffer[:end]
        if partial_value is None:
            return raw
        partial_value.write(raw)
        return partial_value.getvalue()


# --- error texts ----------------------------------------------------------------------------------------------

CALL_ERROR_PREFIX = "rpc error making call: "
EOF = "EOF"
LEADER_NOT_TRACKED = "Raft leader not found in server lookup mapping"
REMOTE_DATACENTER_UNREACHABLE = "Remote DC has no server currently reachable"
NOT_READY_FOR_CONSISTENT_READS = "Not ready to serve consistent reads"


def call_error_text(text: str) -> str:
    """Add the prefix that the connection pool puts on a remote error."""
    return CALL_ERROR_PREFIX + text


def strip_error_prefixes(text: str) -> str:
    """Strip the prefixes added by `call_error_text` and `dial_error_text`."""
    return text.replace(CALL_ERROR_PREFIX, "").removeprefix(dial_error_text(""))


def dial_error_text(text: str) -> str:
    """Return the connection pool's error message for a failed connection attempt."""
    return f"{UNSENT_PREFIX}failed to get conn: {text}"


def stream_failed(text: str) -> str:
    """Return the connection pool's error message for a stream that could not be opened."""
    return f"{UNSENT_PREFIX}failed to start stream: {text}"


def decoder_error_text(text: str) -> str:
    """Return the error message for a body that does not match its struct."""
    return f"codec.decoder: {text}"


def undecodable_reply_error(error: DecodeError) -> RPCError:
    """Return the error of a call whose reply does not match its struct."""
    return RPCError(call_error_text(decoder_error_text(error.reason)))


def unknown_method_text(name: str, services: set[str] | frozenset[str]) -> str:
    """Return the error message for an unknown method `name`, given the registered services."""
    service, dot, _ = name.rpartition(".")
    if not dot:
        return f"rpc: service/method request ill-formed: {name}"
    if service not in services:
        return f"rpc: can't find service {name}"
    return f"rpc: can't find method {name}"
