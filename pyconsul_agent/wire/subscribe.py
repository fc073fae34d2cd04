"""The messages of `subscribe.StateChangeSubscription/Subscribe` (docs/internals/rpc.md#grpc-subscribe)."""

from __future__ import annotations

from typing import Any

from pyconsul_agent.structs.catalog import (
    AccessLogsConfig,
    ConnectProxyConfig,
    EnvoyExtension,
    ExposeConfig,
    ExposePath,
    Locality,
    MeshGatewayConfig,
    Node,
    NodeService,
    PeeringServiceMeta,
    ServiceAddress,
    ServiceConnect,
    ServicePort,
    TransparentProxyConfig,
    Upstream,
    Weights,
)
from pyconsul_agent.structs.checks import Expectation
from pyconsul_agent.structs.health import CheckServiceNode, HealthCheck, HealthCheckDefinition
from pyconsul_agent.structs.subscribe import (
    CatalogOp,
    EventBatch,
    NamedSubject,
    ServiceHealthUpdate,
    SubscribeEvent,
    SubscribeRequest,
)
from pyconsul_agent.wire.protobuf import (
    DurationField,
    ElementBudget,
    Flag,
    FreeForm,
    Inline,
    MapOf,
    Message,
    Nested,
    RepeatedNested,
    RepeatedText,
    RepeatedUnsigned,
    Signed,
    Text,
    Unsigned,
    bytes_field,
    number_field,
)

PATH = "/subscribe.StateChangeSubscription/Subscribe"
STATE_REPLACED_ERROR = "subscription closed by server, client must reset state and resubscribe"
"""The error message sent with status ABORTED when the server's state was replaced."""
KEY_REQUIRED_ERROR = "Key is required"

REQUEST = Message(
    SubscribeRequest,
    Unsigned(1, "topic"),
    Text(2, "key"),
    Text(3, "token"),
    Unsigned(4, "index"),
    Text(5, "datacenter"),
    Text(6, "namespace"),
    Text(8, "peer_name"),
    Nested(10, "named_subject", Message(NamedSubject, Text(1, "key"), Text(4, "peer_name"))),
)


class _NestedIfSet(Nested):
    """A nested message field that Consul 1.10 does not have, and that is therefore omitted when empty."""

    def write(self, value: Any) -> bytes:
        return super().write(value) if value else b""


def _raft_index_field(number: int) -> Inline:
    return Inline(number, Unsigned(1, "create_index"), Unsigned(2, "modify_index"))


def _string_map_field(number: int, name: str) -> MapOf:
    return MapOf(number, name, Text(2, "value"), "")


_PRIVATE_FIELD = 1000
"""The private number for a field that Consul added after 1.16.4 without documenting its number.

Consul skips this field.
"""
_LOCALITY_MESSAGE = Message(Locality, Text(1, "region"), Text(2, "zone"))
_NODE_MESSAGE = Message(
    Node,
    Text(1, "id"),
    Text(2, "node"),
    Text(3, "address"),
    Text(4, "datacenter"),
    _string_map_field(5, "tagged_addresses"),
    _string_map_field(6, "meta"),
    _raft_index_field(7),
    Text(9, "peer_name"),
    Nested(10, "locality", _LOCALITY_MESSAGE),
)
_WEIGHTS_MESSAGE = Message(Weights, Signed(1, "passing"), Signed(2, "warning"))
_MESH_GATEWAY = Message(MeshGatewayConfig, Text(1, "mode"))
_UPSTREAM_MESSAGE = Message(
    Upstream,
    Text(1, "destination_type"),
    Text(2, "destination_namespace"),
    Text(3, "destination_name"),
    Text(4, "datacenter"),
    Text(5, "local_bind_address"),
    Signed(6, "local_bind_port"),
    FreeForm(7, "config"),
    Nested(8, "mesh_gateway", _MESH_GATEWAY),
    Flag(9, "centrally_configured"),
    Text(10, "local_bind_socket_path"),
    Text(11, "local_bind_socket_mode"),
    Text(12, "destination_partition"),
    Text(13, "destination_peer"),
)
_ENVOY_EXTENSION = Message(
    EnvoyExtension,
    Text(1, "name"),
    Flag(2, "required"),
    FreeForm(3, "arguments"),
    Text(4, "consul_version"),
    Text(5, "envoy_version"),
)
_ACCESS_LOGS = Message(
    AccessLogsConfig,
    Flag(1, "enabled"),
    Flag(2, "disable_listener_logs"),
    Text(3, "type"),
    Text(4, "path"),
    Text(5, "json_format"),
    Text(6, "text_format"),
)
_EXPOSE_PATH = Message(
    ExposePath,
    Signed(1, "listener_port"),
    Text(2, "path"),
    Signed(3, "local_path_port"),
    Text(4, "protocol"),
    Flag(5, "parsed_from_check"),
)
_PROXY_MESSAGE = Message(
    ConnectProxyConfig,
    Text(1, "destination_service_name"),
    Text(2, "destination_service_id"),
    Text(3, "local_service_address"),
    Signed(4, "local_service_port"),
    FreeForm(5, "config"),
    RepeatedNested(6, "upstreams", _UPSTREAM_MESSAGE),
    Nested(7, "mesh_gateway", _MESH_GATEWAY),
    Nested(8, "expose", Message(ExposeConfig, Flag(1, "checks"), RepeatedNested(2, "paths", _EXPOSE_PATH))),
    Text(9, "mode"),
    Nested(
        10,
        "transparent_proxy",
        Message(TransparentProxyConfig, Signed(1, "outbound_listener_port"), Flag(2, "dialed_directly")),
    ),
    Text(11, "local_service_socket_path"),
    RepeatedNested(12, "envoy_extensions", _ENVOY_EXTENSION),
    _NestedIfSet(13, "access_logs", _ACCESS_LOGS),
)
_PEER_META = Message(PeeringServiceMeta, RepeatedText(1, "sni"), RepeatedText(2, "spiffe_id"), Text(3, "protocol"))
_SERVICE_MESSAGE = Message(
    NodeService,
    Text(1, "kind"),
    Text(2, "id"),
    Text(3, "service"),
    RepeatedText(4, "tags"),
    Text(5, "address"),
    _string_map_field(6, "meta"),
    Signed(7, "port"),
    Nested(8, "weights", _WEIGHTS_MESSAGE),
    Flag(9, "enable_tag_override"),
    Nested(11, "proxy", _PROXY_MESSAGE),
    # A sidecar's definition (3) is never in the catalog: the agent registers it as a service of its own.
    Nested(12, "connect", Message(ServiceConnect, Flag(1, "native"), Nested(4, "peer_meta", _PEER_META))),
    Flag(13, "locally_registered_as_sidecar"),
    _raft_index_field(14),
    MapOf(
        15,
        "tagged_addresses",
        Nested(2, "value", Message(ServiceAddress, Text(1, "address"), Signed(2, "port"))),
        ServiceAddress(),
    ),
    Inline(16),
    Text(17, "socket_path"),
    Text(18, "peer_name"),
    Nested(19, "locality", _LOCALITY_MESSAGE),
    RepeatedNested(
        _PRIVATE_FIELD, "ports", Message(ServicePort, Text(1, "name"), Signed(2, "port"), Flag(3, "default"))
    ),
)


class _HeaderValues(RepeatedText):
    """The values of one header, encoded as a nested message of strings."""

    def write(self, value: Any) -> bytes:
        return bytes_field(2, super().write(value))

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        target[self.name] = _HEADER_VALUES.read(value, budget, depth + 1)


def _header_values(value: tuple[str, ...] = ()) -> tuple[str, ...]:
    return value


_HEADER_VALUES: Message[tuple[str, ...]] = Message(_header_values, RepeatedText(1, "value"))

_CHECK_DEFINITION = Message(
    HealthCheckDefinition,
    Text(1, "http"),
    Flag(2, "tls_skip_verify"),
    MapOf(3, "header", _HeaderValues(1, "value"), ()),
    Text(4, "method"),
    Text(5, "tcp"),
    DurationField(6, "interval"),
    DurationField(7, "timeout"),
    DurationField(8, "deregister_critical_service_after"),
    Unsigned(9, "output_max_size"),
    RepeatedText(10, "script_args"),
    Text(11, "docker_container_id"),
    Text(12, "shell"),
    Text(13, "grpc"),
    Flag(14, "grpc_use_tls"),
    Text(15, "alias_node"),
    Text(16, "alias_service"),
    DurationField(17, "ttl"),
    Text(18, "body"),
    Text(19, "tls_server_name"),
    Text(20, "h2ping"),
    Flag(21, "h2ping_use_tls"),
    Flag(22, "disable_redirects"),
    Text(23, "udp"),
    Text(24, "os_service"),
    Flag(25, "tcp_use_tls"),
    Text(_PRIVATE_FIELD, "session_name"),
    Nested(
        _PRIVATE_FIELD + 1,
        "expect",
        Message(Expectation, RepeatedUnsigned(1, "status"), Text(2, "body"), FreeForm(3, "json")),
    ),
)
_CHECK_MESSAGE = Message(
    HealthCheck,
    Text(1, "node"),
    Text(2, "check_id"),
    Text(3, "name"),
    Text(4, "status"),
    Text(5, "notes"),
    Text(6, "output"),
    Text(7, "service_id"),
    Text(8, "service_name"),
    RepeatedText(9, "service_tags"),
    Nested(10, "definition", _CHECK_DEFINITION),
    _raft_index_field(11),
    Text(12, "type"),
    Inline(13),
    Signed(14, "exposed_port"),
    Text(15, "interval"),
    Text(16, "timeout"),
    Text(17, "peer_name"),
)
INSTANCE = Message(
    CheckServiceNode,
    Nested(1, "node", _NODE_MESSAGE),
    Nested(2, "service", _SERVICE_MESSAGE),
    RepeatedNested(3, "checks", _CHECK_MESSAGE),
)
_HEALTH_UPDATE = Message(ServiceHealthUpdate, Unsigned(1, "op"), Nested(2, "check_service_node", INSTANCE))
# A batch holds plain events, never another batch.
_BATCHED_EVENT = Message(SubscribeEvent, Unsigned(1, "index"), Nested(10, "service_health", _HEALTH_UPDATE))
EVENT = Message(
    SubscribeEvent,
    Unsigned(1, "index"),
    Flag(2, "end_of_snapshot"),
    Flag(3, "new_snapshot_to_follow"),
    Nested(4, "event_batch", Message(EventBatch, RepeatedNested(1, "events", _BATCHED_EVENT))),
    Nested(10, "service_health", _HEALTH_UPDATE),
)


# --- events, built from parts that are encoded once and sent to many ----------------------------------------------


def encode_registered(instance: CheckServiceNode) -> bytes:
    """Encode a registered instance as the part of an event that follows the index."""
    return bytes_field(10, _HEALTH_UPDATE.encode(ServiceHealthUpdate(check_service_node=instance)))


def encode_deregistered(instance: CheckServiceNode) -> bytes:
    """Encode a deregistered instance. As in Consul, it has only the node's name and no checks."""
    node = None if instance.node is None else Node(node=instance.node.node, peer_name=instance.node.peer_name)
    bare_instance = CheckServiceNode(node=node, service=instance.service)
    return bytes_field(
        10, _HEALTH_UPDATE.encode(ServiceHealthUpdate(op=CatalogOp.DEREGISTER, check_service_node=bare_instance))
    )


def encode_event(index: int, part: bytes) -> bytes:
    """Encode an event from its index and pre-encoded part."""
    return number_field(1, index) + part


def encode_events(index: int, parts: list[bytes]) -> bytes:
    """Encode a single event, or a batch if there are several parts."""
    if len(parts) == 1:
        return encode_event(index, parts[0])
    batch = b"".join(bytes_field(1, encode_event(index, part)) for part in parts)
    return encode_event(index, bytes_field(4, batch))


def encode_end_of_snapshot(index: int) -> bytes:
    """Encode the event that ends a snapshot."""
    return EVENT.encode(SubscribeEvent(index=index, end_of_snapshot=True))


def encode_new_snapshot() -> bytes:
    """Encode the event that makes a subscriber discard its state."""
    return EVENT.encode(SubscribeEvent(new_snapshot_to_follow=True))
