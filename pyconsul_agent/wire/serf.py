"""Encodes serf's messages, which are carried in memberlist user messages (type 8), payloads and node metadata.

The protocol logic is in `serf.core`. A message has this layout (docs/internals/gossip.md 9)::

    | type u8 | msgpack map, Go field names in byte order |            all except relay
    | 9       | msgpack map {DestAddr, DestName} | serf message |      relay

>>> encode(JoinIntent(ltime=5, node="b")).hex()
'0182a54c54696d6505a44e6f6465a162'
>>> decode(bytes.fromhex("0182a54c54696d6505a44e6f6465a162"))
JoinIntent(ltime=5, node='b')

Decoding is as lenient as in serf: bytes after the map are ignored, missing fields are zero, and unknown fields are
skipped. Numbers that do not fit their Go type are rejected. Decoders raise only DecodeError.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, ClassVar, cast

import msgpack

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import Record, field
from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.coordinate import VivaldiCoordinate
from pyconsul_agent.wire.msgpack import TEXT_ERROR_HANDLER, build, pack, to_plain

UINT8_MAX = (1 << 8) - 1
UINT16_MAX = (1 << 16) - 1
UINT32_MAX = (1 << 32) - 1
UINT64_MAX = (1 << 64) - 1
CONTAINER_ITEMS_MAX = 1 << 17
"""The maximum number of items in a list or map.

This is far more members or events than a 20 MiB push/pull contains in practice.
"""

TAGS_MAGIC = 0xFF
INTERNED_LENGTH_MAX = 20
"""The longest tag text that is interned. Node IDs are longer and unique; other tags mostly repeat across members."""
META_BYTES_MAX = 512

QUERY_FLAG_ACK = 1
QUERY_FLAG_NO_BROADCAST = 2

FILTER_NODES, FILTER_TAG = 0, 1

PING_VERSION = 1
"""First byte of the coordinate payload in acks."""
_PING_VERSION_BYTE = bytes([PING_VERSION])


# --- messages -------------------------------------------------------------------------------------------------


class LeaveIntent(Record, kw_only=True):
    """An announcement that `node` is leaving or should be marked as left. `prune` removes it immediately."""

    TYPE: ClassVar[int] = 0
    ltime: int = wire("LTime", 0)
    node: str = wire("Node", "")
    prune: bool = wire("Prune", False)


class JoinIntent(Record, kw_only=True):
    """An announcement that `node` has joined, which also refutes a report that it left."""

    TYPE: ClassVar[int] = 1
    ltime: int = wire("LTime", 0)
    node: str = wire("Node", "")


class EventBody(Record, kw_only=True):
    """Name and payload of a user event in a push/pull."""

    name: str = wire("Name", "")
    payload: bytes | None = wire("Payload", None)


class EventSlot(Record, kw_only=True):
    """The user events that share one Lamport time."""

    ltime: int = wire("LTime", 0)
    events: tuple[EventBody, ...] | None = wire("Events", None)


class PushPullState(Record, kw_only=True):
    """Serf's push/pull state: the clocks, each member's status time, and recent user events.

    The events are a ring buffer whose empty slots are None.
    """

    TYPE: ClassVar[int] = 2
    ltime: int = wire("LTime", 0)
    status_ltimes: Mapping[str, int] | None = wire("StatusLTimes", None)
    left_members: tuple[str, ...] | None = wire("LeftMembers", None)
    event_ltime: int = wire("EventLTime", 0)
    events: tuple[EventSlot | None, ...] | None = wire("Events", None)
    query_ltime: int = wire("QueryLTime", 0)


class UserEventMessage(Record, kw_only=True):
    """A user event; `coalesce` allows receivers to deliver only the newest event with each name."""

    TYPE: ClassVar[int] = 3
    ltime: int = wire("LTime", 0)
    name: str = wire("Name", "")
    payload: bytes | None = wire("Payload", None)
    coalesce: bool = wire("CC", False)


class Query(Record, kw_only=True):
    """A query to all nodes that match every filter. Responses go to `address`:`port`. `timeout` is in nanoseconds."""

    TYPE: ClassVar[int] = 4
    ltime: int = wire("LTime", 0)
    id: int = wire("ID", 0)
    address: bytes | None = wire("Addr", None)
    port: int = wire("Port", 0)
    source_node: str = wire("SourceNode", "")
    filters: tuple[bytes, ...] | None = wire("Filters", None)
    flags: int = wire("Flags", 0)
    relay_factor: int = wire("RelayFactor", 0)
    timeout: int = wire("Timeout", 0)
    name: str = wire("Name", "")
    payload: bytes | None = wire("Payload", None)


class QueryResponse(Record, kw_only=True):
    """A response to a query, or (with flag 1) just an acknowledgment of receipt."""

    TYPE: ClassVar[int] = 5
    ltime: int = wire("LTime", 0)
    id: int = wire("ID", 0)
    from_: str = wire("From", "")
    flags: int = wire("Flags", 0)
    payload: bytes | None = wire("Payload", None)


class ConflictResponse(Record, kw_only=True):
    """The response payload for `_serf_conflict`: the responder's record of the name. See `encode_conflict`."""

    TYPE: ClassVar[int] = 6
    name: str = wire("Name", "")
    address: bytes | None = wire("Addr", None)
    port: int = wire("Port", 0)
    tags: Mapping[str, str] | None = wire("Tags", None)
    status: int = wire("Status", 0)
    protocol_min: int = wire("ProtocolMin", 0)
    protocol_max: int = wire("ProtocolMax", 0)
    protocol_current: int = wire("ProtocolCur", 0)
    delegate_min: int = wire("DelegateMin", 0)
    delegate_max: int = wire("DelegateMax", 0)
    delegate_current: int = wire("DelegateCur", 0)


class KeyRequest(Record, kw_only=True):
    """Payload of a key-management query; the key is empty for list-keys."""

    TYPE: ClassVar[int] = 7
    key: bytes | None = wire("Key", None)


class KeyResponse(Record, kw_only=True):
    """The response payload for a key management query. Keys are base64-encoded."""

    TYPE: ClassVar[int] = 8
    result: bool = wire("Result", False)
    message: str = wire("Message", "")
    keys: tuple[str, ...] | None = wire("Keys", None)
    primary_key: str = wire("PrimaryKey", "")


class RelayAddress(Record, kw_only=True):
    """The destination of a relayed message (Go's net.UDPAddr)."""

    ip: bytes | None = wire("IP", None)
    port: int = wire("Port", 0)
    zone: str = wire("Zone", "")


class Relay(Record, kw_only=True):
    """A request to forward `inner`, a serf message including its type byte, to `destination` unchanged."""

    TYPE: ClassVar[int] = 9
    destination: RelayAddress = wire("DestAddr", RelayAddress())
    destination_name: str = wire("DestName", "")
    inner: bytes = field(default=b"", metadata={"wire": ""})


Message = (
    LeaveIntent
    | JoinIntent
    | PushPullState
    | UserEventMessage
    | Query
    | QueryResponse
    | ConflictResponse
    | KeyRequest
    | KeyResponse
    | Relay
)


def encode(message: Message) -> bytes:
    """Encode a message as its type byte and body."""
    body = to_plain(message)
    tail = b""
    if isinstance(message, PushPullState) and message.status_ltimes is not None:
        body["StatusLTimes"] = dict(sorted(message.status_ltimes.items()))
    elif isinstance(message, ConflictResponse) and message.tags is not None:
        body["Tags"] = dict(sorted(message.tags.items()))
    elif isinstance(message, Relay):
        del body[""]
        tail = message.inner
    return bytes([message.TYPE]) + pack(body) + tail


def decode(data: bytes) -> Message:
    """Decode a serf message that starts with its type byte. Raises DecodeError."""
    if not data:
        raise DecodeError("empty serf message")
    message_type = _CLASS_BY_TYPE.get(data[0])
    if message_type is None:
        raise DecodeError(f"serf message of unknown type {data[0]}", offset=0)
    value, end = _unpack_first(data, 1)
    message = cast(Message, build(message_type, value))
    _check_ranges(message)
    if isinstance(message, Relay):
        return Relay(destination=message.destination, destination_name=message.destination_name, inner=data[end:])
    return message


def decode_as[T](message_type: type[T], data: bytes) -> T:
    """Decode a message that must be of type `message_type`. Raises DecodeError."""
    message = decode(data)
    if not isinstance(message, message_type):
        raise DecodeError(f"serf message of type {data[0]} instead of {message_type.__name__}", offset=0)
    return message


_CLASS_BY_TYPE: dict[int, Any] = {
    kind.TYPE: kind
    for kind in (
        LeaveIntent,
        JoinIntent,
        PushPullState,
        UserEventMessage,
        Query,
        QueryResponse,
        ConflictResponse,
        KeyRequest,
        KeyResponse,
        Relay,
    )
}


def encode_conflict(response: ConflictResponse | None) -> bytes:
    """Encode the response to `_serf_conflict`. None means that the name is unknown to this node."""
    return bytes([ConflictResponse.TYPE]) + b"\xc0" if response is None else encode(response)


def decode_conflict(data: bytes) -> ConflictResponse | None:
    """Decode the response to `_serf_conflict`. Raises DecodeError."""
    if data[:2] == bytes([ConflictResponse.TYPE]) + b"\xc0":
        return None
    return decode_as(ConflictResponse, data)


# --- filters --------------------------------------------------------------------------------------------------


class NodeFilter(GoStruct):
    """A filter that limits a query to the named nodes."""

    names: tuple[str, ...]


class TagFilter(Record, kw_only=True):
    """A filter that limits a query to nodes whose tag value matches an unanchored RE2 expression.

    A missing tag is treated as an empty string.
    """

    tag: str = wire("Tag", "")
    expression: str = wire("Expr", "")


Filter = NodeFilter | TagFilter


def encode_filter(item: Filter) -> bytes:
    """Encode one entry of `Query.filters`."""
    if isinstance(item, NodeFilter):
        return bytes([FILTER_NODES]) + pack(list(item.names))
    return bytes([FILTER_TAG]) + pack(to_plain(item))


def decode_filter(data: bytes) -> Filter:
    """Decode one entry of `Query.filters`. Raises DecodeError, including for an unknown filter type."""
    if not data:
        raise DecodeError("empty query filter")
    if data[0] not in (FILTER_NODES, FILTER_TAG):
        raise DecodeError(f"query filter of unknown type {data[0]}", offset=0)
    value, _ = _unpack_first(data, 1)
    if data[0] == FILTER_NODES:
        return NodeFilter(names=tuple(build(list[str], value)))
    return build(TagFilter, value)


# --- tags -----------------------------------------------------------------------------------------------------


def encode_tags(tags: Mapping[str, str]) -> bytes:
    """Encode tags as node metadata: the byte 0xff followed by a map of strings.

    Keys are sorted so that equal tags produce equal bytes, because refutation compares the bytes.

    >>> encode_tags({"role": "consul"}).hex()
    'ff81a4726f6c65a6636f6e73756c'
    """
    return bytes([TAGS_MAGIC]) + pack(dict(sorted(tags.items())))


def decode_tags(meta: bytes) -> dict[str, str]:
    """Decode tags from node Meta. Without the magic byte, the whole text is the `role` tag. Raises DecodeError."""
    if not meta or meta[0] != TAGS_MAGIC:
        return {"role": meta.decode("utf-8", TEXT_ERROR_HANDLER)}
    value, _ = _unpack_first(meta, 1)
    tags = build(cast(type[dict[str, str]], dict[str, str]), value)
    return {sys.intern(key): _intern_short(text) for key, text in tags.items()}


def _intern_short(text: str) -> str:
    """Intern short text, since the members of a pool have nearly identical tags."""
    return sys.intern(text) if len(text) <= INTERNED_LENGTH_MAX else text


# --- coordinate in an ack ---------------------------------------------------------------------------------------


def encode_coordinate(coordinate: VivaldiCoordinate) -> bytes:
    """Encode the payload of an ack: `01 | map {Adjustment, Error, Height, Vec}`."""
    body = pack(
        {
            "Adjustment": coordinate.adjustment,
            "Error": coordinate.error,
            "Height": coordinate.height,
            "Vec": coordinate.vec,
        }
    )
    return _PING_VERSION_BYTE + body


def decode_coordinate(payload: bytes) -> VivaldiCoordinate:
    """Decode the payload of an ack. Raises DecodeError, including for an unsupported version."""
    if not payload or payload[0] != PING_VERSION:
        raise DecodeError("unsupported ping version")
    value, _ = _unpack_first(payload, 1)
    return build(VivaldiCoordinate, value)


# --- Consul's user event ----------------------------------------------------------------------------------------

CONSUL_EVENT_VERSION = 1


class ConsulEvent(Record, kw_only=True):
    """Payload of a `consul:event:<name>` user event. Filters are regular expressions, empty when absent."""

    id: str = wire("ID", "")
    name: str = wire("n", "")
    payload: bytes = wire("p", b"", omit_zero=True)
    node_filter: str = wire("nf", "", omit_zero=True)
    service_filter: str = wire("sf", "", omit_zero=True)
    tag_filter: str = wire("tf", "", omit_zero=True)
    version: int = wire("v", CONSUL_EVENT_VERSION)


def encode_consul_event(event: ConsulEvent) -> bytes:
    """Encode an event in the new msgpack spec (str8, bin). This is the only part of gossip where Consul uses it."""
    return cast(bytes, msgpack.packb(to_plain(event), use_bin_type=True, unicode_errors=TEXT_ERROR_HANDLER))


def decode_consul_event(data: bytes) -> ConsulEvent:
    """Decode an event in the old or new msgpack spec. Raises DecodeError."""
    value, _ = _unpack_first(data, 0)
    return build(ConsulEvent, value)


# --- inner workings -----------------------------------------------------------------------------------------------


def _unpack_first(data: bytes, offset: int) -> tuple[Any, int]:
    """Return the msgpack value at `offset` and its end offset. Raises DecodeError."""
    size = max(len(data) - offset, 1)
    items = min(size, CONTAINER_ITEMS_MAX)
    try:
        unpacker = msgpack.Unpacker(
            raw=True, strict_map_key=False, max_buffer_size=size, max_array_len=items, max_map_len=items
        )
        unpacker.feed(memoryview(data)[offset:])
        value = unpacker.unpack()
        return value, offset + unpacker.tell()
    except (ValueError, TypeError, OverflowError, RecursionError, msgpack.UnpackException) as error:
        raise DecodeError(f"malformed msgpack: {type(error).__name__}: {error}"[:200], offset=offset) from error


_FIELD_MAXIMA = {
    "ltime": UINT64_MAX,
    "event_ltime": UINT64_MAX,
    "query_ltime": UINT64_MAX,
    "id": UINT32_MAX,
    "flags": UINT32_MAX,
    "port": UINT16_MAX,
    "relay_factor": UINT8_MAX,
}


def _check_ranges(message: Message) -> None:
    for name, maximum in _FIELD_MAXIMA.items():
        value = getattr(message, name, 0)
        if not 0 <= value <= maximum:
            raise DecodeError(f"{name} out of range: {value}")
    if isinstance(message, PushPullState):
        lamport_times = [
            *(message.status_ltimes or {}).values(),
            *(slot.ltime for slot in message.events or () if slot),
        ]
        if any(not 0 <= time <= UINT64_MAX for time in lamport_times):
            raise DecodeError("Lamport time out of range")
    elif isinstance(message, Relay) and not 0 <= message.destination.port <= UINT16_MAX:
        raise DecodeError(f"port out of range: {message.destination.port}")
