"""Finds config entry features that pyconsul stores but ignores, and features that Consul 1.10 lacks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from pyconsul_agent.primitives.record import fields, is_record
from pyconsul_agent.structs import config_kinds as kinds
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.config_kinds import ConfigEntry, entry_kind
from pyconsul_agent.version import introduced_in

NAME_LENGTH_MAX = 64
SAMENESS_GROUPS_NOTE = "sameness groups: they require Consul Enterprise"
UNSUPPORTED_BY_KIND = {kinds.SAMENESS_GROUP: SAMENESS_GROUPS_NOTE}
REQUIRED_EXTENSIONS_NOTE = "required Envoy extensions: their sidecars serve no traffic, except on Consul agents"
OPTIONAL_EXTENSIONS_NOTE = "optional Envoy extensions: they are ignored, except on Consul agents"
AFTER_1_16 = {
    ("ServiceRouteHTTPMatch", "CaseInsensitive"): "case_insensitive_routes",
    ("IntentionHTTPHeaderPermission", "Contains"): "later_mesh_fields",
    ("IntentionHTTPHeaderPermission", "IgnoreCase"): "later_mesh_fields",
    ("MeshConfigEntry", "ValidateClusters"): "later_mesh_fields",
    ("MeshHTTPConfig", "Incoming"): "later_mesh_fields",
    ("LinkedService", "DisableAutoHostRewrite"): "later_mesh_fields",
    ("RemoteJWKS", "UseSNI"): "later_mesh_fields",
    ("ServiceConfigEntry", "MaxRequestHeadersKB"): "gateway_limits",
    ("APIGatewayConfigEntry", "Defaults"): "gateway_limits",
    ("APIGatewayListener", "MaxRequestHeadersKB"): "gateway_limits",
    ("HTTPService", "Limits"): "gateway_limits",
    ("HTTPFilters", "RetryFilter"): "gateway_filters",
    ("HTTPFilters", "TimeoutFilter"): "gateway_filters",
    ("HTTPRouteRule", "ResponseFilters"): "gateway_filters",
    ("HTTPService", "ResponseFilters"): "gateway_filters",
}
"""Fields that Consul 1.16 lacks, with the row of `ConsulRelease` that each requires."""


def unserved_features(entry: ConfigEntry) -> list[str]:
    """Return a line for each feature of an entry that pyconsul stores but does not act on."""
    kind = entry_kind(entry)
    if kind not in kinds.KINDS:
        return [f"config entries of kind {ascii(kind)[1:-1][:NAME_LENGTH_MAX]}"]
    features = {UNSUPPORTED_BY_KIND[kind]} if kind in UNSUPPORTED_BY_KIND else set()
    for owner, name, value in _newer_field_values(entry):
        if not name:
            features.update(f"field {owner}.{ascii(key)[1:-1][:NAME_LENGTH_MAX]}" for key in value if value[key])
        elif name == "EnvoyExtensions":
            features.update(
                REQUIRED_EXTENSIONS_NOTE if extension.required else OPTIONAL_EXTENSIONS_NOTE for extension in value
            )
    return sorted(features)


def first_newer_part(entry: ConfigEntry) -> str:
    """Return the first part of an entry that a Consul 1.10 server would lose, or "" if there is none."""
    if (kind := entry_kind(entry)) not in kinds.CONSUL_1_10_KINDS:
        return f"config entry kind {ascii(kind)[1:-1][:NAME_LENGTH_MAX]}"
    for owner, name, value in _newer_field_values(entry):
        if name != "Hash" and not (name.endswith("Partition") and value == "default") and _is_nonempty(value):
            return f"{owner}.{name or min(value)}"
    return ""


def required_feature(entry: ConfigEntry) -> tuple[str, str] | None:
    """Return the newest row of `ConsulRelease` that all servers need to store an entry, and the part that needs it."""
    return max(needed_features(entry), key=lambda feature: introduced_in(feature[0]), default=None)


def needed_features(entry: ConfigEntry) -> Iterator[tuple[str, str]]:
    """Yield each row of `ConsulRelease` that an entry needs, and the part that needs it."""
    for owner, name, _ in _newer_field_values(entry):
        if (owner, name) in AFTER_1_16:
            yield AFTER_1_16[owner, name], f"{owner}.{name}"
    if (row := kinds.KINDS.get(kind := entry_kind(entry))) and row.needs:
        yield row.needs, f"config entry kind {kind}"
    if kind == kinds.API_GATEWAY and _names_certificate_files(entry):
        yield kinds.KINDS[kinds.FILE_SYSTEM_CERTIFICATE].needs, f"a {kinds.FILE_SYSTEM_CERTIFICATE} on a listener"
    if part := first_newer_part(entry):
        yield "later_entries", part


def _names_certificate_files(gateway: Any) -> bool:
    references = (reference for listener in gateway.listeners or () for reference in listener.tls.certificates or ())
    return any(reference.kind == kinds.FILE_SYSTEM_CERTIFICATE for reference in references)


def _is_nonempty(value: Any) -> bool:
    """Return False for an empty block, which Nomad and the Go client send for unset values."""
    return value != type(value)() if is_record(value) and not isinstance(value, type) else True


def _newer_field_values(item: Any, in_newer_field: bool = False) -> Iterator[tuple[str, str, Any]]:
    """Yield (struct, name, value) for each set field that is newer than Consul 1.10 or nested in such a field."""
    if type(item) is tuple or isinstance(item, Mapping):
        elements = item.values() if isinstance(item, Mapping) else item
        for element in elements:
            yield from _newer_field_values(element, in_newer_field)
    elif is_record(item) and type(item) is not GoTime:
        struct_type: Any = type(item)
        for attribute, name, is_newer, default in _fields(struct_type):
            value = getattr(item, attribute)
            if value == default or value in ((), {}) or (is_record(value) and not value):
                continue
            if is_newer or in_newer_field:
                yield struct_type.__name__, name, value
            if name:
                yield from _newer_field_values(value, is_newer or in_newer_field)


@cache
def _fields(struct_type: Any) -> list[tuple[str, str, bool, Any]]:
    return [
        (field.name, field.metadata["wire"], "own" in field.metadata, field.default) for field in fields(struct_type)
    ]
