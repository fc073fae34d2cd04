"""The wire names of a struct's fields, and the unknown fields that an `Open` struct keeps."""

from __future__ import annotations

import typing
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

from pyconsul_agent.primitives.record import fields, is_record, set_frozen_fields
from pyconsul_agent.structs.base import CUSTOM_ENCODED_STRUCTS, GoStruct, Open
from pyconsul_agent.wire.go.compiled import field_types

DERIVED_FIELDS = frozenset({b"Hash", b"TemplateID"})
"""Fields whose values are derived from other fields."""
TENANCY_FIELDS = (b"Partition", b"Namespace")
"""Suffixes of field names whose value may be `default`, the only partition and namespace."""
ZERO_TIME = b"\x01" + bytes(12) + b"\xff\xff"


def is_plain_struct(hint: Any) -> bool:
    """Return whether a type is a struct that is encoded as a map of exactly its declared fields."""
    return (
        isinstance(hint, type)
        and issubclass(hint, GoStruct)
        and not (issubclass(hint, Open) or hint in CUSTOM_ENCODED_STRUCTS)
    )


def preserve_unknown_fields(struct_type: type, builder: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap the builder of an `Open` struct so that it also keeps unknown fields."""

    def build(value: Any) -> Any:
        record = builder(value)
        unknown_keys = value.keys() - struct_shape(struct_type)[0] if type(value) is dict else ()
        unknown_values = {key: value[key] for key in unknown_keys if type(key) is bytes and value[key] is not None}
        unknown_fields = {key.decode("utf-8", "surrogateescape"): item for key, item in unknown_values.items()}
        set_frozen_fields(record, unknown=unknown_fields if is_set("", unknown_values) else None)
        return record

    return build


def is_set(key: object, item: Any) -> bool:
    """Return whether an unpacked field carries information that its absence would not."""
    if type(item) is dict:
        return any(is_set(*pair) for pair in item.items())
    if item == b"default" and type(key) is bytes and key.endswith(TENANCY_FIELDS):
        return False
    return bool(item) and item != ZERO_TIME


@cache
def struct_shape(struct_type: Any) -> tuple[frozenset[bytes], list[tuple[bytes, Any, bool]]]:
    """Return a struct's wire field names, and (name, struct type, is in a map) for each field that holds structs."""
    hints = field_types(struct_type)
    hints_by_key = {field.metadata["wire"].encode(): hints[field.name] for field in fields(struct_type)}
    nested_fields = [
        (key, *nested_shape) for key, hint in hints_by_key.items() if (nested_shape := _nested_struct_type(hint))
    ]
    return DERIVED_FIELDS.union(hints_by_key), nested_fields


def _nested_struct_type(hint: Any) -> tuple[Any, bool] | None:
    if is_record(hint):
        return (hint, False) if all("wire" in field.metadata for field in fields(hint)) else None
    for argument in typing.get_args(hint):
        if nested_shape := _nested_struct_type(argument):
            return nested_shape[0], nested_shape[1] or typing.get_origin(hint) is Mapping
    return None
