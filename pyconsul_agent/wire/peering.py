"""The protobuf messages of cluster peering: its raft commands, its two gRPC services, and the token."""

from __future__ import annotations

import base64
import binascii

from pyconsul_agent.primitives.record import Record, field
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.catalog import Locality
from pyconsul_agent.structs.peering import (
    ExchangeOutcome,
    ExchangeRequest,
    Peering,
    PeeringRequest,
    PeeringToken,
    PendingTermination,
    RemoteInfo,
    StreamStatus,
    TrustBundle,
)
from pyconsul_agent.wire.go import gojson
from pyconsul_agent.wire.go.gojson_reader import decode, parse
from pyconsul_agent.wire.protobuf import (
    Blob,
    Flag,
    MapOf,
    Message,
    Nested,
    RepeatedText,
    Signed,
    Signed64,
    Text,
    Unsigned,
)

PEERING_SERVICE = "/hashicorp.consul.internal.peering.PeeringService/"
STREAM_PATH = "/hashicorp.consul.internal.peerstream.PeerStreamService/StreamResources"
EXCHANGE_PATH = "/hashicorp.consul.internal.peerstream.PeerStreamService/ExchangeSecret"

_TYPE_URL_PREFIX = "type.googleapis.com/hashicorp.consul.internal."
SERVICE_TYPE_URL = f"{_TYPE_URL_PREFIX}peerstream.ExportedService"
SERVICE_LIST_TYPE_URL = f"{_TYPE_URL_PREFIX}peerstream.ExportedServiceList"
BUNDLE_TYPE_URL = f"{_TYPE_URL_PREFIX}peering.PeeringTrustBundle"
ADDRESSES_TYPE_URL = f"{_TYPE_URL_PREFIX}peering.PeeringServerAddresses"
UPSERT = 1

MESSAGE_BYTES_MAX = 8 * 1024 * 1024
TOKEN_CHARACTERS_MAX = 256 * 1024
_EXTENSION_FIELD = 1000
"""The first field number for pyconsul extensions. Consul skips these fields."""

_TIME_MESSAGE = Message(GoTime, Signed64(1, "unix_seconds"), Unsigned(2, "nanoseconds"))
_LOCALITY_MESSAGE = Message(Locality, Text(1, "region"), Text(2, "zone"))
_REMOTE_INFO = Message(
    RemoteInfo, Text(1, "partition"), Text(2, "datacenter"), Nested(3, "locality", _LOCALITY_MESSAGE)
)
_STREAM_STATUS = Message(
    StreamStatus,
    RepeatedText(1, "imported_services"),
    RepeatedText(2, "exported_services"),
    Nested(3, "last_heartbeat", _TIME_MESSAGE),
    Nested(4, "last_receive", _TIME_MESSAGE),
    Nested(5, "last_send", _TIME_MESSAGE),
    Text(_EXTENSION_FIELD, "cause"),
    Nested(_EXTENSION_FIELD + 1, "since", _TIME_MESSAGE),
)


def _meta_field(number: int) -> MapOf:
    return MapOf(number, "meta", Text(2, "value"), "")


PEERING = Message(
    Peering,
    Text(1, "id"),
    Text(2, "name"),
    Text(3, "partition"),
    Nested(4, "deleted_at", _TIME_MESSAGE),
    _meta_field(5),
    Unsigned(6, "state"),
    Text(7, "peer_id"),
    RepeatedText(8, "peer_ca_pems"),
    Text(9, "peer_server_name"),
    RepeatedText(10, "peer_server_addresses"),
    Unsigned(11, "create_index"),
    Unsigned(12, "modify_index"),
    Nested(13, "stream_status", _STREAM_STATUS),
    Nested(17, "remote", _REMOTE_INFO),
    RepeatedText(18, "manual_server_addresses"),
)
TRUST_BUNDLE = Message(
    TrustBundle,
    Text(1, "trust_domain"),
    Text(2, "peer_name"),
    Text(3, "partition"),
    RepeatedText(4, "root_pems"),
    Text(5, "exported_partition"),
)
_PEER_NAME_FIELD = Text(1, "peer_name")
GENERATE_REQUEST = Message(
    PeeringRequest, _PEER_NAME_FIELD, Text(2, "partition"), _meta_field(5), RepeatedText(6, "server_external_addresses")
)
ESTABLISH_REQUEST = Message(
    PeeringRequest, _PEER_NAME_FIELD, Text(2, "peering_token"), Text(3, "partition"), _meta_field(4)
)
NAME_REQUEST = Message(PeeringRequest, _PEER_NAME_FIELD, Text(2, "partition"))
EXCHANGE_REQUEST = Message(ExchangeRequest, Text(1, "peer_id"), Text(2, "establishment_secret"))
EXCHANGE_REPLY = Message(ExchangeOutcome, Text(1, "stream_secret"))


class Open(Record, kw_only=True):
    """The first message that the dialing cluster sends on a peering stream."""

    peer_id: str = ""
    stream_secret: str = field(default="", repr=False)
    remote: RemoteInfo | None = None
    is_standby: bool = False
    """Whether the dialer was refused because another cluster has this peering. Consul ignores this field."""


class Refusal(Record, kw_only=True):
    """The error details with which a peer rejects a response."""

    code: int = 0
    message: str = ""


class Request(Record, kw_only=True):
    """A request on the peering stream.

    The first request for a resource type subscribes to it. Later requests acknowledge or reject the response identified
    by `nonce`.
    """

    peer_id: str = ""
    nonce: str = ""
    type_url: str = ""
    error: Refusal | None = None


class ProtobufAny(Record, kw_only=True):
    """A `google.protobuf.Any`."""

    type_url: str = ""
    value: bytes = b""


class Response(Record, kw_only=True):
    """A peering stream response, which contains the complete current value of one resource."""

    nonce: str = ""
    type_url: str = ""
    resource_id: str = ""
    resource: ProtobufAny | None = None
    operation: int = 0


class EmptyMessage(Record):
    """A message without fields."""


class StreamMessage(Record, kw_only=True):
    """A message on the peering stream, in either direction. Exactly one field is set."""

    open: Open | None = None
    request: Request | None = None
    response: Response | None = None
    terminated: EmptyMessage | None = None
    heartbeat: EmptyMessage | None = None


class NameList(Record, kw_only=True):
    """The list of exported services, or of the servers' addresses."""

    names: tuple[str, ...] | None = None


NAME_LIST = Message(NameList, RepeatedText(1, "names"))
_REFUSAL_MESSAGE = Message(Refusal, Signed(1, "code"), Text(2, "message"))
_PROTOBUF_ANY = Message(ProtobufAny, Text(1, "type_url"), Blob(2, "value"))
_RESPONSE_MESSAGE = Message(
    Response,
    Text(1, "nonce"),
    Text(2, "type_url"),
    Text(3, "resource_id"),
    Nested(4, "resource", _PROTOBUF_ANY),
    Unsigned(5, "operation"),
)
_REQUEST_MESSAGE = Message(
    Request, Text(1, "peer_id"), Text(2, "nonce"), Text(3, "type_url"), Nested(5, "error", _REFUSAL_MESSAGE)
)
_OPEN_MESSAGE = Message(
    Open, Text(1, "peer_id"), Text(2, "stream_secret"), Nested(3, "remote", _REMOTE_INFO), Flag(1000, "is_standby")
)
STREAM_MESSAGE = Message(
    StreamMessage,
    Nested(1, "open", _OPEN_MESSAGE),
    Nested(2, "request", _REQUEST_MESSAGE),
    Nested(3, "response", _RESPONSE_MESSAGE),
    Nested(4, "terminated", Message(EmptyMessage)),
    Nested(5, "heartbeat", Message(EmptyMessage)),
)


def server_name(datacenter: str, domain: str) -> str:
    """Return the name in the certificate that the servers present to peers."""
    return f"server.{datacenter}.peering.{domain}"


def exported_server_name(service: str, peer: str, domain: str) -> str:
    """Return the SNI name that a peer sends to this cluster's mesh gateways. `peer` is the local name of that peer."""
    return f"{service}.default.default.{peer}.external.{domain}"


def encode_token(token: PeeringToken) -> str:
    """Encode a peering token as the string that operators copy between clusters."""
    return base64.b64encode(gojson.encode(token)).decode()


def decode_token(text: str) -> PeeringToken:
    """Decode a peering token, ignoring line breaks. Raises ValueError with a message that never includes the token."""
    if len(text) > TOKEN_CHARACTERS_MAX:
        raise ValueError(f"the token is longer than {TOKEN_CHARACTERS_MAX} characters")
    try:
        data = base64.b64decode("".join(text.split()), validate=True)
    except binascii.Error, ValueError:
        raise ValueError("the token is not base64, or is truncated") from None
    try:
        return decode(PeeringToken, parse(data), lenient=True)
    except ValueError:
        raise ValueError("the token is truncated, or is not the output of `peering generate-token`") from None


PENDING_TERMINATION = Message(
    PendingTermination, Nested(1, "peering", PEERING), Text(2, "secret"), Unsigned(3, "until_s")
)
