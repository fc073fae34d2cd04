"""The legacy RPC protocol of Consul 0.1 to 0.7 (port 8400). Each message is a msgpack header and an optional body.

::

    request   {Command, Seq, Token} [body]         response   {Error, Seq} [body]

    82 a5 Error a0 a3 Seq 01                       success for the request with Seq 1

There is no framing, so `MessageSplitter` finds the end of an object by scanning its type headers without decoding it.
This limits a message's size and value count before anything is allocated. The encoding is the newer msgpack spec (str8,
bin8), and a struct is a map of all its Go field names, sorted. Readers treat text and bytes as interchangeable. They
also accept nil for any value, unknown keys, and an array of the fields in declaration order.

This module does not manage connections or execute commands.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from typing import Any, cast

import msgpack

from pyconsul_agent.capabilities import RELEASE_TAG
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import Record, fields, replace
from pyconsul_agent.structs.base import wire
from pyconsul_agent.structs.member import RESTART_TAG, Member
from pyconsul_agent.wire.msgpack import TEXT_ERROR_HANDLER, build, to_plain, unpack
from pyconsul_agent.wire.msgpack_scanner import ValueScanner

VERSION = 1
MESSAGE_BYTES_MAX = 1024 * 1024
VALUES_MAX = 16_384
"""The maximum number of values in one message, including nested values."""
DEPTH_MAX = 16

UINT64_MAX = 2**64 - 1


class RequestHeader(Record, kw_only=True):
    """The header of every request. `token` was added in Consul 0.6."""

    command: str = wire("Command", "")
    seq: int = wire("Seq", 0)
    token: str = wire("Token", "")


class ResponseHeader(Record, kw_only=True):
    """The header of every response. An empty `error` means success."""

    seq: int = wire("Seq", 0)
    error: str = wire("Error", "")


class Handshake(Record, kw_only=True):
    """The body of the `handshake` command."""

    version: int = wire("Version", 0)


class ForceLeave(Record, kw_only=True):
    """The body of the `force-leave` command."""

    node: str = wire("Node", "")


class Join(Record, kw_only=True):
    """The body of the `join` command."""

    existing: tuple[str, ...] | None = wire("Existing", None)
    wan: bool = wire("WAN", False)


class Joined(Record, kw_only=True):
    """The response to `join`: the number of addresses that responded."""

    num: int = wire("Num", 0)


class Monitor(Record, kw_only=True):
    """The body of the `monitor` command."""

    log_level: str = wire("LogLevel", "")


class LogRecord(Record, kw_only=True):
    """One log line in a monitor stream, without the trailing newline."""

    log: str = wire("Log", "")


class Stop(Record, kw_only=True):
    """The body of the `stop` command, with the sequence number of the monitor to stop."""

    stop: int = wire("Stop", 0)


class KeyOperation(Record, kw_only=True):
    """The body of the keyring commands. `relay_factor` was added in Consul 0.7."""

    key: str = wire("Key", "")
    relay_factor: int = wire("RelayFactor", 0)


class MemberRow(Record, kw_only=True):
    """A cluster member. `address` is 4 or 16 bytes, and `status` is the status name."""

    name: str = wire("Name", "")
    address: bytes | None = wire("Addr", None)
    port: int = wire("Port", 0)
    tags: Mapping[str, str] | None = wire("Tags", None)
    status: str = wire("Status", "")
    protocol_min: int = wire("ProtocolMin", 0)
    protocol_max: int = wire("ProtocolMax", 0)
    protocol_current: int = wire("ProtocolCur", 0)
    delegate_min: int = wire("DelegateMin", 0)
    delegate_max: int = wire("DelegateMax", 0)
    delegate_current: int = wire("DelegateCur", 0)


class Members(Record, kw_only=True):
    """The response to `members-lan` and `members-wan`."""

    members: tuple[MemberRow, ...] | None = wire("Members", None)


class KeyringInfo(Record, kw_only=True):
    """The result of a keyring operation in one gossip pool. `pool` is LAN or WAN."""

    datacenter: str = wire("Datacenter", "")
    pool: str = wire("Pool", "")
    num_nodes: int = wire("NumNodes", 0)
    error: str = wire("Error", "")


class KeyringEntry(Record, kw_only=True):
    """A key, and how many nodes of the pool have it."""

    datacenter: str = wire("Datacenter", "")
    pool: str = wire("Pool", "")
    key: str = wire("Key", "")
    count: int = wire("Count", 0)


class KeyringMessage(Record, kw_only=True):
    """One node's message about a keyring operation."""

    datacenter: str = wire("Datacenter", "")
    pool: str = wire("Pool", "")
    node: str = wire("Node", "")
    message: str = wire("Message", "")


class KeyringAnswer(Record, kw_only=True):
    """The response to keyring commands. Empty fields are sent as nil."""

    keys: tuple[KeyringEntry, ...] | None = wire("Keys", None)
    messages: tuple[KeyringMessage, ...] | None = wire("Messages", None)
    info: tuple[KeyringInfo, ...] | None = wire("Info", None)


def member_row(member: Member) -> MemberRow:
    """Convert a member to this protocol's representation."""
    try:
        address = ipaddress.ip_address(member.address).packed
    except ValueError:
        address = b""
    return MemberRow(
        name=member.name,
        address=address,
        port=member.port,
        tags={name: text for name, text in member.tags.items() if name not in (RELEASE_TAG, RESTART_TAG)},
        status=member.status.label,
        protocol_min=member.protocol_min,
        protocol_max=member.protocol_max,
        protocol_current=member.protocol_current,
        delegate_min=member.delegate_min,
        delegate_max=member.delegate_max,
        delegate_current=member.delegate_current,
    )


# --- encoding and decoding -----------------------------------------------------------------------------------------


def encode(*objects: object) -> bytes:
    """Encode objects back to back in wire format."""
    return b"".join(
        cast(bytes, msgpack.packb(to_plain(value), use_bin_type=True, unicode_errors=TEXT_ERROR_HANDLER))
        for value in objects
    )


def decode_body[T](body_type: type[T], value: object) -> T:
    """Convert a value from `MessageSplitter` to a body of type `body_type`. Raises DecodeError."""
    body = build(body_type, _as_map(body_type, value))
    _check_ranges(body)
    return body


def decode_header(value: object, previous_header: RequestHeader) -> RequestHeader:
    """Decode a request header from `MessageSplitter`. Raises DecodeError.

    Missing keys keep their values from the previous header.

    compat: Consul decodes every header of a connection into one struct (test_a_header_without_seq_...)
    """
    if value is None:
        return RequestHeader()
    fields = _as_map(RequestHeader, value)
    if not isinstance(fields, dict):
        raise DecodeError(f"a request header must be a map, not {type(value).__name__}")
    new_header = build(RequestHeader, fields)
    changes = {name: getattr(new_header, name) for key, name in _HEADER_NAMES if key in fields}
    header = replace(previous_header, **changes)
    _check_ranges(header)
    return header


_HEADER_NAMES = tuple((field.metadata["wire"].encode(), field.name) for field in fields(RequestHeader))


def is_header(value: object) -> bool:
    """Return False for a map without a command, such as the body that only newer clients send after `list-keys`."""
    return not isinstance(value, dict) or b"Command" in value


def _as_map(struct_type: type, value: object) -> object:
    """Convert an array of fields in declaration order to a map. Extra items are ignored."""
    if not isinstance(value, list):
        return value
    names = [field.metadata["wire"].encode() for field in fields(struct_type)]
    return dict(zip(names, value, strict=False))


_FIELD_RANGES: Mapping[str, tuple[int, int]] = {
    "seq": (0, UINT64_MAX),
    "stop": (0, UINT64_MAX),
    "version": (-(2**31), 2**31 - 1),
    "relay_factor": (0, 255),
    "num": (-(2**31), 2**31 - 1),
}


def _check_ranges(body: Any) -> None:
    for field in fields(body):
        low, high = _FIELD_RANGES.get(field.name, (0, 0))
        if high and not low <= getattr(body, field.name) <= high:
            raise DecodeError(f"{field.metadata['wire']} is out of range")


# --- the stream ----------------------------------------------------------------------------------------------------


class MessageSplitter:
    """Splits a byte stream into msgpack values. Call `feed`, then `next_value` until it returns None.

    The stream is unusable after a DecodeError, because the start of the next message cannot be found.
    """

    def __init__(self, *, bytes_max: int = MESSAGE_BYTES_MAX, values_max: int = VALUES_MAX) -> None:
        self._buffer = bytearray()
        self._bytes_max = bytes_max
        self._scanner = ValueScanner(bytes_max, items_max=values_max)

    def __len__(self) -> int:
        """Return the number of buffered bytes."""
        return len(self._buffer)

    def feed(self, data: bytes) -> None:
        """Buffer bytes from the peer. To bound the buffer, the caller must take all values before feeding more."""
        self._buffer += data

    def next_value(self) -> tuple[object] | None:
        """Return the next value in a 1-tuple (it may be nil), or None if more bytes are needed. Raises DecodeError."""
        end = self._scanner.end(self._buffer)
        if end is None:
            if len(self._buffer) > self._bytes_max:
                raise DecodeError(f"message exceeds {self._bytes_max} bytes")
            return None
        value = unpack(self._buffer.take_bytes(end))
        self._scanner.begin(0)
        _check_structure(value, depth=0)
        return (value,)


def _check_structure(value: object, depth: int) -> None:
    """Raise DecodeError if a value is nested too deeply or contains an extension type."""
    if depth > DEPTH_MAX:
        raise DecodeError(f"message nested deeper than {DEPTH_MAX}")
    if isinstance(value, msgpack.ExtType | msgpack.Timestamp):
        raise DecodeError("a msgpack extension type is not allowed in an IPC message")
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list):
        for item in value:
            _check_structure(item, depth + 1)
