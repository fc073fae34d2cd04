"""Encodes and decodes Envoy's xDS messages as Protocol Buffers.

Outgoing messages are built as documents that use Envoy's field names, and are encoded using `xds_schema`. None values
are omitted. Durations are given as nanoseconds, enums as names, and wrapped scalars as plain values. An `Any` has an
`@type` key.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.wire.protobuf import (
    FIXED32,
    FIXED64,
    DurationField,
    FreeForm,
    MapOf,
    Message,
    Nested,
    RepeatedText,
    Text,
    Unsigned,
    bytes_field,
    number_field,
    varint,
)
from pyconsul_agent.wire.xds_schema import ENUMS, MESSAGES

Document = dict[str, Any]

PATH = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"
TYPE_PREFIX = "type.googleapis.com/"
CLUSTERS = TYPE_PREFIX + "envoy.config.cluster.v3.Cluster"
ENDPOINTS = TYPE_PREFIX + "envoy.config.endpoint.v3.ClusterLoadAssignment"
LISTENERS = TYPE_PREFIX + "envoy.config.listener.v3.Listener"
ROUTES = TYPE_PREFIX + "envoy.config.route.v3.RouteConfiguration"
FILTERS = TYPE_PREFIX + "envoy.config.core.v3.TypedExtensionConfig"
"""The type URL of filter configurations that a listener references by name (ECDS)."""
SECRETS = TYPE_PREFIX + "envoy.extensions.transport_sockets.tls.v3.Secret"


def typed_any(message: str, document: Document) -> Document:
    """Wrap a document as an `Any` of the given message type."""
    return {"@type": TYPE_PREFIX + message, **document}


_MESSAGE_SCHEMAS = dict(line.partition(" ")[::2] for line in MESSAGES.splitlines())
_ENUM_SCHEMAS = dict(line.partition(" ")[::2] for line in ENUMS.splitlines())


def is_known_message(message: str) -> bool:
    """Return whether the schema table contains this message."""
    return message in _MESSAGE_SCHEMAS


@cache
def message_fields(message: str) -> dict[str, tuple[int, str]]:
    """Return the (number, type) of each field, by name. Raises KeyError for an unknown message."""
    return {
        name: (int(number), kind)
        for name, number, kind in (field_spec.split(":") for field_spec in _MESSAGE_SCHEMAS[message].split())
    }


@cache
def enum_values(kind: str) -> dict[str, int]:
    """Return an enum's numbers by name, or an empty dict if the type is not an enum."""
    return {name: int(number) for name, number in (member.split(":") for member in _ENUM_SCHEMAS.get(kind, "").split())}


def encode(message: str, document: Mapping[str, Any]) -> bytes:
    """Encode a document as a protobuf message. Raises KeyError for a name that is not in the schema table."""
    fields = message_fields(message.removeprefix(TYPE_PREFIX))
    return b"".join(
        [
            _encode_field(*fields[name], value)
            for name, value in document.items()
            if value is not None and name != "@type"
        ]
    )


def _encode_field(number: int, kind: str, value: Any) -> bytes:
    if (write := _FIELD_ENCODERS.get(kind)) is not None:
        return write(number, value)
    match kind[0]:
        case "*":
            return b"".join([_encode_field(number, kind[1:], item) for item in value])
        case "%":
            entries = (
                _encode_field(1, "string", key) + _encode_field(2, kind[1:], item) for key, item in value.items()
            )
            return b"".join(bytes_field(number, entry) for entry in entries)
        case "?":
            return bytes_field(number, _encode_field(1, kind[1:], value))
    if kind in _ENUM_SCHEMAS:
        return number_field(number, enum_values(kind)[value])
    return bytes_field(number, encode(kind, value))


_FIELD_ENCODERS: dict[str, Callable[[int, Any], bytes]] = {
    "string": lambda number, value: bytes_field(number, value.encode("utf-8", "replace")),
    "bytes": bytes_field,
    "bool": number_field,
    "int": number_field,
    "double": lambda number, value: varint(number << 3 | FIXED64) + struct.pack("<d", value),
    "float": lambda number, value: varint(number << 3 | FIXED32) + struct.pack("<f", value),
    "duration": lambda number, value: DurationField(number, "").write(value),
    "struct": lambda number, value: FreeForm(number, "").write(value),
    "any": lambda number, value: bytes_field(
        number, value if isinstance(value, bytes) else encode_any(value["@type"], value)
    ),
}


def encode_any(type_url: str, document: Document) -> bytes:
    """Encode a document as an `Any`."""
    return bytes_field(1, type_url.encode()) + bytes_field(2, encode(type_url, document))


class Resource(Record):
    """An xDS resource. `body` is the output of `encode_any`, and `fallback` is sent instead if Envoy rejects it.

    `rules` is a digest of a listener's intentions. A listener with outdated intentions must not remain active.

    `is_sent_alone` marks a certificate that Envoy reads from files. Envoy reports a missing file only the first time
    that it receives the secret, so resending a rejected response piece by piece would not identify that secret.
    """

    version: str
    body: bytes
    fallback: Resource | None = None
    rules: str = ""
    is_sent_alone: bool = False


class DeltaResponse(Record):
    """The changed and the removed resources of one type (Envoy's `DeltaDiscoveryResponse`)."""

    type_url: str
    nonce: str
    resources: Mapping[str, Resource]
    removed: tuple[str, ...]

    def encode(self) -> bytes:
        """Encode the message without a length prefix."""
        rows = [
            {"name": name, "version": resource.version, "resource": resource.body}
            for name, resource in self.resources.items()
        ]
        return encode(
            "envoy.service.discovery.v3.DeltaDiscoveryResponse",
            {"resources": rows, "type_url": self.type_url, "nonce": self.nonce, "removed_resources": [*self.removed]},
        )


class EnvoyNode(Record):
    """The requesting Envoy node. `version` is (major, minor), or None if the client does not report it."""

    id: str = ""
    version: tuple[int, int] | None = None


class DeltaRequest(Record):
    """Envoy's `DeltaDiscoveryRequest`. With a nonce it acknowledges a response, or with `error` rejects it."""

    type_url: str = ""
    node: EnvoyNode = EnvoyNode()
    subscribe: tuple[str, ...] = ()
    unsubscribe: tuple[str, ...] = ()
    initial_versions: Mapping[str, str] | None = None
    nonce: str = ""
    error: str | None = None


_ENVOY_VERSION = Message(lambda major=0, minor=0: (major, minor), Unsigned(1, "major"), Unsigned(2, "minor"))
_BUILD_VERSION = Message(lambda version=None: version, Nested(1, "version", _ENVOY_VERSION))
REQUEST = Message(
    DeltaRequest,
    Nested(1, "node", Message(EnvoyNode, Text(1, "id"), Nested(8, "version", _BUILD_VERSION))),
    Text(2, "type_url"),
    RepeatedText(3, "subscribe"),
    RepeatedText(4, "unsubscribe"),
    MapOf(5, "initial_versions", Text(2, "value"), ""),
    Text(6, "nonce"),
    Nested(7, "error", Message(lambda message="": message, Text(2, "message"))),
)
