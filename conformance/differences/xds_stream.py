"""A sans-I/O incremental xDS client that requests a proxy's resources as Envoy does, and decodes them."""

from __future__ import annotations

from typing import Any

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, TrailersReceived

from conformance.differences.messages import Json
from pyconsul_agent.wire import grpc, protobuf, xds
from pyconsul_agent.wire.protobuf import bytes_field, number_field

ENVOY_MINOR = 26
"""The latest Envoy minor version that Consul 1.16.4 supports."""


def decode(message: str, data: bytes) -> Json:
    """Decode an Envoy message by field name. Fields that are missing from our schema are keyed by number."""
    fields = {number: (name, kind) for name, (number, kind) in xds.message_fields(message).items()}
    document: Json = {}
    for number, _, raw in protobuf.parse_fields(data):
        name, kind = fields.get(number, (str(number), "bytes"))
        if kind[0] == "*":
            document.setdefault(name, []).append(_value(kind[1:], raw))
        elif kind[0] == "%":
            entry = _decode_fields(raw)
            document.setdefault(name, {})[entry[1].decode()] = _value(kind[1:], entry.get(2, b""))
        elif kind[0] == "?":
            document[name] = _value(kind[1:], _decode_fields(raw).get(1, 0))
        elif raw or xds.is_known_message(kind) or kind == "duration":  # a scalar's zero is the same as its absence
            document[name] = _value(kind, raw)
    return document


def _decode_fields(data: bytes) -> dict[int, Any]:
    return {number: value for number, _, value in protobuf.parse_fields(data)}


def _value(kind: str, raw: Any) -> Any:
    if isinstance(raw, int):
        return next((name for name, number in xds.enum_values(kind).items() if number == raw), raw)
    if kind == "string":
        return raw.decode()
    if kind == "duration":
        return _decode_fields(raw).get(1, 0) + _decode_fields(raw).get(2, 0) / 1e9
    if kind == "any":
        parts = _decode_fields(raw)
        return _value(parts.get(1, b"").decode().removeprefix(xds.TYPE_PREFIX), parts.get(2, b""))
    return decode(kind, raw) if xds.is_known_message(kind) else raw.hex()


def _route_names(value: Any) -> set[str]:
    if isinstance(value, dict):
        return {value["route_config_name"]} if "route_config_name" in value else _route_names(list(value.values()))
    return set().union(*map(_route_names, value)) if isinstance(value, list) else set()


def _filter_names(value: Any) -> set[str]:
    if isinstance(value, dict):
        return {value["name"]} if "config_discovery" in value else _filter_names(list(value.values()))
    return set().union(*map(_filter_names, value)) if isinstance(value, list) else set()


def _secret_names(value: Any) -> set[str]:
    if isinstance(value, dict):
        is_from_agent = "ads" in value.get("sds_config", ())
        return {value["name"]} if is_from_agent else _secret_names(list(value.values()))
    return set().union(*map(_secret_names, value)) if isinstance(value, list) else set()


class Stream:
    """An xDS stream. `held` has the resources by type and name, and `error` is why the agent closed the stream."""

    def __init__(self, proxy: str, token: str = "") -> None:
        self.held: dict[str, dict[str, Json]] = {}
        self.error = ""
        self._subscriptions: dict[str, set[str]] = {xds.CLUSTERS: set(), xds.LISTENERS: set()}
        self._cutter = grpc.MessageSplitter()
        self._h2 = H2Connection(H2Configuration(header_encoding="ascii"))
        self._h2.initiate_connection()
        head = {":method": "POST", ":scheme": "http", ":path": xds.PATH, ":authority": "agent"}
        head |= {"x-consul-token": token} if token else {}
        self._h2.send_headers(1, [*head.items(), ("content-type", "application/grpc")])
        version = bytes_field(8, bytes_field(1, number_field(1, 1) + number_field(2, ENVOY_MINOR)))
        node = bytes_field(1, bytes_field(1, proxy.encode()) + bytes_field(6, b"envoy") + version)
        self._send(xds.CLUSTERS, node)
        self._send(xds.LISTENERS, node)

    @property
    def is_complete(self) -> bool:
        """Whether all requested resources have arrived."""
        has_all = all(
            kind in self.held and names <= self.held[kind].keys() for kind, names in self._subscriptions.items()
        )
        return has_all or bool(self.error)

    @property
    def silence_s(self) -> float:
        """How long to wait for more data. Consul sends no endpoints for a target that it cannot reach."""
        return 0.3 if xds.LISTENERS in self.held else 2.0

    def outgoing(self) -> bytes:
        """Return the data that is ready to be sent."""
        return self._h2.data_to_send()

    def feed(self, data: bytes) -> None:
        """Process received data."""
        for event in self._h2.receive_data(data):
            if isinstance(event, ResponseReceived | TrailersReceived) and event.stream_ended:
                self.error = f"ended with {grpc.decode_status(dict(event.headers))}"
            elif isinstance(event, DataReceived):
                self._h2.acknowledge_received_data(event.flow_controlled_length, 1)
                for message in self._cutter.feed(event.data):
                    self._accept(decode("envoy.service.discovery.v3.DeltaDiscoveryResponse", message))

    def _send(self, kind: str, fields: bytes) -> None:
        self._h2.send_data(1, grpc.encode_message(bytes_field(2, kind.encode()) + fields))

    def _accept(self, response: Json) -> None:
        kind = response["type_url"]
        resources = self.held.setdefault(kind, {})
        resources.update({resource["name"]: resource["resource"] for resource in response.get("resources", ())})
        for name in response.get("removed_resources", ()):
            resources.pop(name, None)
        if kind in (xds.CLUSTERS, xds.LISTENERS):
            self._subscribe(xds.SECRETS, _secret_names(list(resources.values())))
        if kind == xds.CLUSTERS:
            self._subscribe(
                xds.ENDPOINTS, {name for name, resource in resources.items() if resource.get("type") == "EDS"}
            )
        elif kind == xds.LISTENERS:
            self._subscribe(xds.FILTERS, _filter_names(list(resources.values())))
            self._subscribe(xds.ROUTES, _route_names(list(resources.values())))
        self._send(kind, bytes_field(6, response["nonce"].encode()))

    def _subscribe(self, kind: str, names: set[str]) -> None:
        if new := names - self._subscriptions.get(kind, set()):
            self._subscriptions.setdefault(kind, set()).update(new)
            self._send(kind, b"".join(bytes_field(3, name.encode()) for name in sorted(new)))
