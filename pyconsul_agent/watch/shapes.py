"""Reshapes HTTP API responses for watch handlers, as Consul's Go client does by decoding and re-encoding them.

Keys follow the order of the client's structs, unknown keys are dropped, and missing ones get their zero value. The
results are plain dicts and lists, which are written in their own order.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

JSONObject = dict[str, Any]


def _pick_fields(source: Mapping[str, Any], *fields: tuple[str, Any]) -> JSONObject:
    """Return the named keys in order. A missing key gets its zero value; with `...`, an empty one is omitted."""
    result: JSONObject = {}
    for name, zero_value in fields:
        value = source.get(name)
        if zero_value is ...:
            if value:
                result[name] = value
        else:
            result[name] = zero_value if value is None and not isinstance(zero_value, dict) else value
    return result


def _sorted_map(value: Mapping[str, Any] | None) -> JSONObject | None:
    return None if value is None else dict(sorted(value.items(), key=lambda item: item[0].encode()))


def reshape_pair(source: Mapping[str, Any]) -> JSONObject:
    """Reshape a KV pair."""
    return _pick_fields(
        source,
        ("Key", ""),
        ("CreateIndex", 0),
        ("ModifyIndex", 0),
        ("LockIndex", 0),
        ("Flags", 0),
        ("Value", None),
        ("Session", ""),
    )


def reshape_node(source: Mapping[str, Any]) -> JSONObject:
    """Reshape a catalog node."""
    node = _pick_fields(
        source,
        ("ID", ""),
        ("Node", ""),
        ("Address", ""),
        ("Datacenter", ""),
        ("TaggedAddresses", None),
        ("Meta", None),
        ("CreateIndex", 0),
        ("ModifyIndex", 0),
        ("Locality", ...),
    )
    return {**node, "TaggedAddresses": _sorted_map(node["TaggedAddresses"]), "Meta": _sorted_map(node["Meta"])}


def _proxy(source: Mapping[str, Any]) -> JSONObject:
    proxy = _pick_fields(
        source,
        ("DestinationServiceName", ...),
        ("DestinationServiceID", ...),
        ("LocalServiceAddress", ...),
        ("LocalServicePort", ...),
        ("LocalServiceSocketPath", ...),
        ("Mode", ...),
        ("TransparentProxy", ...),
        ("Config", ...),
        ("Upstreams", ...),
    )
    return {**proxy, "MeshGateway": source.get("MeshGateway") or {}, "Expose": source.get("Expose") or {}}


def reshape_service(source: Mapping[str, Any]) -> JSONObject:
    """Reshape a service instance."""
    service = _pick_fields(
        source,
        ("Kind", ...),
        ("ID", ""),
        ("Service", ""),
        ("Tags", None),
        ("Meta", None),
        ("Port", 0),
        ("Address", ""),
        ("SocketPath", ...),
        ("TaggedAddresses", ...),
        ("Weights", {}),
        ("EnableTagOverride", False),
        ("CreateIndex", ...),
        ("ModifyIndex", ...),
        ("Ports", ...),
        ("Locality", ...),
    )
    service["Meta"] = _sorted_map(service["Meta"])
    if "TaggedAddresses" in service:
        service["TaggedAddresses"] = _sorted_map(service["TaggedAddresses"])
    if source.get("Proxy") is not None:
        service["Proxy"] = _proxy(source["Proxy"])
    if source.get("Connect") is not None:
        service["Connect"] = source["Connect"]
    return service


def reshape_check(source: Mapping[str, Any]) -> JSONObject:
    """Reshape a health check."""
    definition = source.get("Definition") or {}
    check = _pick_fields(
        source,
        ("Node", ""),
        ("CheckID", ""),
        ("Name", ""),
        ("Status", ""),
        ("Notes", ""),
        ("Output", ""),
        ("ServiceID", ""),
        ("ServiceName", ""),
        ("ServiceTags", None),
        ("Type", ""),
        ("ExposedPort", 0),
    )
    check["Definition"] = _pick_fields(
        definition,
        ("Interval", "0s"),
        ("Timeout", "0s"),
        ("DeregisterCriticalServiceAfter", "0s"),
        ("HTTP", ""),
        ("Header", None),
        ("Method", ""),
        ("Body", ""),
        ("TLSServerName", ""),
        ("TLSSkipVerify", False),
        ("TCP", ""),
        ("TCPUseTLS", False),
        ("UDP", ""),
        ("GRPC", ""),
        ("OSService", ""),
        ("GRPCUseTLS", False),
    )
    return {**check, **_pick_fields(source, ("CreateIndex", 0), ("ModifyIndex", 0))}


def reshape_entry(source: Mapping[str, Any]) -> JSONObject:
    """Reshape a service instance with its node and checks."""
    return {
        "Node": reshape_node(source["Node"]),
        "Service": reshape_service(source["Service"]),
        "Checks": [reshape_check(raw_check) for raw_check in source.get("Checks") or []],
    }


def reshape_event(source: Mapping[str, Any]) -> JSONObject:
    """Reshape a user event."""
    return _pick_fields(
        source,
        ("ID", ""),
        ("Name", ""),
        ("Payload", None),
        ("NodeFilter", ""),
        ("ServiceFilter", ""),
        ("TagFilter", ""),
        ("Version", 0),
        ("LTime", 0),
    )


def _for_each_item(reshape: Callable[[Mapping[str, Any]], JSONObject]) -> Callable[[Any], Any]:
    def reshape_items(value: Any) -> Any:
        return [] if value is None else [reshape(item) for item in value]

    return reshape_items


RESHAPERS: dict[str, Callable[[Any], Any]] = {
    "key": lambda value: reshape_pair(value[0]) if value else None,
    "keyprefix": _for_each_item(reshape_pair),
    "services": lambda value: _sorted_map(value or {}),
    "nodes": _for_each_item(reshape_node),
    "service": _for_each_item(reshape_entry),
    "checks": _for_each_item(reshape_check),
    "event": _for_each_item(reshape_event),
}
