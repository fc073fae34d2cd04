"""The msgpack codec of config entries and of the RPC structs that carry them.

Each struct is encoded as one raw string that contains a sequence of values:

| struct                        | values                                                          |
|-------------------------------|-----------------------------------------------------------------|
| `ConfigEntryRequest`          | kind, map                                                       |
| `ConfigEntryResponse`         | kind ("" if there is none), entry if there is one, map of meta  |
| `IndexedConfigEntries`        | count, kind, map                                                |
| `IndexedGenericConfigEntries` | count, for each: kind, entry; map of meta                       |
| `ServiceConfigResponse`       | map                                                             |
| `ProxyConfigEntry`            | map                                                             |

The kind comes first because a reader must know it before it can read the entry. `ServiceConfigRequest` is an
ordinary map, in which one field distinguishes between nil and missing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import msgpack

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.catalog import ServiceName
from pyconsul_agent.structs.config_entry import ProxyConfigEntry
from pyconsul_agent.structs.config_kinds import BOUND_API_GATEWAY, ConfigEntry, entry_kind, struct_for_kind
from pyconsul_agent.structs.config_requests import (
    ConfigEntryRequest,
    ConfigEntryResponse,
    IndexedConfigEntries,
    IndexedGenericConfigEntries,
    ServiceConfigRequest,
    ServiceConfigResponse,
)
from pyconsul_agent.structs.config_unknown import UnknownConfigEntry
from pyconsul_agent.wire.msgpack import Convert, build, fields_builder, pack, plain_fields, to_plain, unpack


class _StructKey(dict[Any, Any]):
    """A struct used as a map key, such as a service of a bound API gateway."""

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(repr(self))


def _map_from_pairs(pairs: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    return {_StructKey(key) if type(key) is dict else key: item for key, item in pairs}


def _unpack_values(data: Any) -> Iterator[Any]:
    """Yield the msgpack values inside a raw string. Nested raw strings remain bytes."""
    if type(data) is not bytes:
        raise DecodeError(f"cannot decode {type(data).__name__} as an encoded value")
    unpacker = msgpack.Unpacker(
        raw=True, strict_map_key=False, object_pairs_hook=_map_from_pairs, max_buffer_size=max(1, len(data))
    )
    unpacker.feed(data)
    try:
        yield from unpacker
    except (ValueError, msgpack.UnpackException, RecursionError, TypeError) as error:
        raise DecodeError(f"malformed msgpack: {type(error).__name__}: {error}"[:200]) from error


def _next_value(values: Iterator[Any]) -> Any:
    for value in values:
        return value
    raise DecodeError("an encoded value is truncated")


def _next_map(values: Iterator[Any]) -> dict[bytes, Any]:
    value = _next_value(values)
    if type(value) is not dict:
        raise DecodeError(f"cannot decode {type(value).__name__} as map")
    return value


def _next_count(values: Iterator[Any]) -> int:
    value = _next_value(values)
    if type(value) is not int or value < 0:
        raise DecodeError("invalid config entry count")
    return value


def build_entry(kind: str, value: Any) -> ConfigEntry | None:
    """Build a config entry of the given kind from its unpacked value. Raises DecodeError."""
    if value is None:
        return None
    if entry_type := struct_for_kind(kind):
        return build(entry_type, value)
    if not kind:
        raise DecodeError("invalid config entry kind: ")
    return replace(build(UnknownConfigEntry, value), kind=kind)


# --- one map in a string ----------------------------------------------------------------------------------------


def _wrapped_codec(struct_type: type) -> tuple[Convert, Convert]:
    def to_plain(value: Any) -> bytes:
        return pack(plain_fields(value))

    def from_plain(value: Any) -> Any:
        return fields_builder(struct_type)(unpack(value) if type(value) is bytes else value)

    return to_plain, from_plain


# --- services as keys -------------------------------------------------------------------------------------------


def _encode_bound_gateway(value: Any) -> dict[str, Any]:
    fields = plain_fields(value)
    if value.services is not None:
        fields["Services"] = {_StructKey(Name=name): routes for name, routes in fields["Services"].items()}
    return fields


def _decode_bound_gateway(value: Any) -> Any:
    if type(value) is dict and type(services := value.get(b"Services")) is dict:
        routes_by_name = {
            build(ServiceName, dict(key)).name if type(key) is _StructKey else key: routes
            for key, routes in services.items()
        }
        value = value | {b"Services": routes_by_name}
    entry_type: Any = struct_for_kind(BOUND_API_GATEWAY)
    return fields_builder(entry_type)(value)


# --- central configuration, in the forms of 1.10 and of 1.16 ----------------------------------------------------


def _plain_service_request(value: ServiceConfigRequest) -> dict[str, Any]:
    return plain_fields(value) | ({"UpstreamServiceNames": None} if value.upstream_service_names == () else {})


def _decode_service_request(value: Any) -> ServiceConfigRequest:
    request: ServiceConfigRequest = fields_builder(ServiceConfigRequest)(value)
    if value and b"UpstreamServiceNames" in value:
        return replace(request, upstream_service_names=request.upstream_service_names or ())
    return request


def _plain_service_response(value: ServiceConfigResponse) -> bytes:
    fields = plain_fields(value)
    if value.named_upstream_configs:
        fields["UpstreamConfigs"] = fields.pop("NamedUpstreamConfigs")
    return pack(fields)


def _decode_service_response(value: Any) -> Any:
    fields = unpack(value) if type(value) is bytes else value
    if type(fields) is dict and type(rows := fields.get(b"UpstreamConfigs")) is list:
        fields = fields | {b"UpstreamConfigs": None, b"NamedUpstreamConfigs": rows}
    return fields_builder(ServiceConfigResponse)(fields)


# --- kinds before entries ---------------------------------------------------------------------------------------


def _encode_request(value: ConfigEntryRequest) -> bytes:
    return pack("" if value.entry is None else entry_kind(value.entry)) + pack(plain_fields(value))


def _decode_request(data: Any) -> ConfigEntryRequest:
    values = _unpack_values(data)
    kind = build(str, _next_value(values))
    fields = _next_map(values)
    entry = build_entry(kind, fields.pop(b"Entry", None))
    request: ConfigEntryRequest = fields_builder(ConfigEntryRequest)(fields)
    return replace(request, entry=entry)


def unpack_request(data: Any) -> tuple[str, dict[bytes, Any]]:
    """Return the kind and the unpacked entry of a `ConfigEntryRequest`. Raises DecodeError."""
    values = _unpack_values(data)
    kind = build(str, _next_value(values))
    entry = _next_map(values).get(b"Entry") or {}
    return kind, _next_map(_unpack_values(entry) if type(entry) is bytes else iter([entry]))


def _encode_response(value: ConfigEntryResponse) -> bytes:
    fields = plain_fields(value)
    del fields["Entry"]
    if value.entry is None:
        return pack("") + pack(fields)
    return pack(entry_kind(value.entry)) + pack(to_plain(value.entry)) + pack(fields)


def _decode_response(data: Any) -> ConfigEntryResponse:
    values = _unpack_values(data)
    kind = build(str, _next_value(values))
    entry = build_entry(kind, _next_value(values)) if kind else None
    response: ConfigEntryResponse = fields_builder(ConfigEntryResponse)(_next_map(values))
    return replace(response, entry=entry)


def _encode_indexed_entries(value: IndexedConfigEntries) -> bytes:
    return pack(len(value.entries or ())) + pack(value.kind) + pack(plain_fields(value))


def _decode_indexed_entries(data: Any) -> IndexedConfigEntries:
    values = _unpack_values(data)
    _next_count(values)
    kind = build(str, _next_value(values))
    fields = _next_map(values)
    rows = fields.pop(b"Entries", None)
    if rows is not None and type(rows) is not list:
        raise DecodeError(f"cannot decode {type(rows).__name__} as array")
    entries = None if rows is None else tuple(build_entry(kind, row) for row in rows)
    reply: IndexedConfigEntries = fields_builder(IndexedConfigEntries)(fields)
    return replace(reply, entries=entries)


def _encode_generic_entries(value: IndexedGenericConfigEntries) -> bytes:
    fields = plain_fields(value)
    del fields["Entries"]
    entries = [entry for entry in value.entries or () if entry is not None]
    pairs = b"".join(pack(entry_kind(entry)) + pack(to_plain(entry)) for entry in entries)
    return pack(len(entries)) + pairs + pack(fields)


def _decode_generic_entries(data: Any) -> IndexedGenericConfigEntries:
    values = _unpack_values(data)
    entries = []
    for _ in range(_next_count(values)):
        kind = build(str, _next_value(values))
        entries.append(build_entry(kind, _next_value(values)))
    reply: IndexedGenericConfigEntries = fields_builder(IndexedGenericConfigEntries)(_next_map(values))
    return replace(reply, entries=tuple(entries) or None)


CUSTOM_CODECS: dict[str, tuple[Convert, Convert]] = {
    "BoundAPIGatewayConfigEntry": (_encode_bound_gateway, _decode_bound_gateway),
    "ProxyConfigEntry": _wrapped_codec(ProxyConfigEntry),
    "ServiceConfigRequest": (_plain_service_request, _decode_service_request),
    "ServiceConfigResponse": (_plain_service_response, _decode_service_response),
    "ConfigEntryRequest": (_encode_request, _decode_request),
    "ConfigEntryResponse": (_encode_response, _decode_response),
    "IndexedConfigEntries": (_encode_indexed_entries, _decode_indexed_entries),
    "IndexedGenericConfigEntries": (_encode_generic_entries, _decode_generic_entries),
}
"""The encoder and decoder of each struct, keyed by name because the class may not be loaded yet."""
