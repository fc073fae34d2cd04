"""Parses user-written Envoy messages in protobuf JSON format into `wire.xds` documents.

An extension whose message is not in the schema table becomes a `TypedStruct`, which Envoy parses and validates.
"""

from __future__ import annotations

import base64
import json
import re
from decimal import Decimal
from typing import Any

from pyconsul_agent.wire.xds import TYPE_PREFIX, Document, enum_values, is_known_message, message_fields, typed_any

TYPED_STRUCT = "xds.type.v3.TypedStruct"
DEPTH_MAX = 48
"""The maximum nesting depth of objects and lists."""
FLOAT_MAX = 3.4e38
SHOWN_CHARACTERS_MAX = 100


def parse_object(text: str) -> Document:
    """Parse a JSON object. Raises ValueError."""
    try:
        document = json.loads(text.removeprefix("\ufeff"))
    except (ValueError, RecursionError) as error:
        raise ValueError(f"not JSON: {error}") from None
    if not isinstance(document, dict):
        raise ValueError("not a JSON object")
    level: list[Any] = [document]
    for _ in range(DEPTH_MAX):
        next_level = []
        for container in level:
            children = container.values() if isinstance(container, dict) else container
            next_level += [child for child in children if isinstance(child, dict | list)]
        level = next_level
    if level:
        raise ValueError(f"JSON is nested more than {DEPTH_MAX} levels deep")
    return document


def parse(message: str, text: str) -> Document:
    """Parse one message, with or without its `@type`. Raises ValueError that names the invalid field."""
    message = message.removeprefix(TYPE_PREFIX)
    document = parse_object(text)
    if document.pop("@type", TYPE_PREFIX + message) != TYPE_PREFIX + message:
        raise ValueError(f"@type must be {TYPE_PREFIX}{message}")
    return _parse_message(message, document, "")


def _parse_message(message: str, source: Document, path: str) -> Document:
    fields = message_fields(message)
    document = {}
    names_by_spelling = {re.sub(r"_(.)", lambda match: match[1].upper(), name): name for name in fields}
    for key, value in source.items():
        name = names_by_spelling.get(key, key)
        if name not in fields:
            raise ValueError(f"unknown field {path}{key[:SHOWN_CHARACTERS_MAX]}")
        if value is not None:
            document[name] = _parse_value(fields[name][1], value, path + name)
    return document


def _parse_value(kind: str, value: Any, path: str) -> Any:
    if kind[0] == "*":  # as Envoy does in its own files, one object counts as a list of one
        items = value if isinstance(value, list) else [value]
        return [_parse_value(kind[1:], item, path) for item in items]
    if kind[0] != "%" and kind not in ("any", "struct") and not is_known_message(kind):
        if (scalar := _parse_scalar(kind.removeprefix("?"), value)) is None:
            raise ValueError(f"invalid value for {path}")
        return scalar
    if not isinstance(value, dict):
        raise ValueError(f"{path} must be an object")
    if kind[0] == "%":
        return {key: _parse_value(kind[1:], item, path) for key, item in value.items()}
    if kind == "any":
        return _parse_any(value, path)
    return value if kind == "struct" else _parse_message(kind, value, f"{path}.")


def _parse_any(value: Document, path: str) -> Document:
    url = value.get("@type")
    other_fields = {key: item for key, item in value.items() if key != "@type"}
    if not isinstance(url, str):
        raise ValueError(f"{path} needs @type")
    message = url.rpartition("/")[2]
    if is_known_message(message):
        return typed_any(message, _parse_message(message, other_fields, f"{path}."))
    if message == "udpa.type.v1.TypedStruct":
        return typed_any(TYPED_STRUCT, _parse_message(TYPED_STRUCT, other_fields, f"{path}."))
    return typed_any(TYPED_STRUCT, {"type_url": url, "value": other_fields})


def _parse_scalar(kind: str, value: Any) -> Any:
    """Convert a JSON value to a scalar type. Return None if it is not of that type."""
    if kind == "bool" or isinstance(value, bool):
        return value if kind == "bool" and isinstance(value, bool) else None
    if kind in ("int", "double", "float"):
        return _parse_number(kind, value)
    if names := enum_values(kind):
        return next(
            (name for name, number in names.items() if value == number or str(value).upper() == name.upper()), None
        )
    if not isinstance(value, str):
        return None
    if kind == "duration":
        return int(Decimal(value[:-1]).scaleb(9)) if re.fullmatch(r"-?[0-9]{1,12}(\.[0-9]{1,9})?s", value) else None
    if kind == "bytes":
        is_base64 = re.fullmatch(r"[A-Za-z0-9+/_-]*={0,2}", value) and len(value.rstrip("=")) % 4 != 1
        return base64.urlsafe_b64decode(value + "==") if is_base64 else None
    return value


def _parse_number(kind: str, value: Any) -> int | float | None:
    if not re.fullmatch(r"-?[0-9]{1,40}(\.[0-9]{1,40})?([eE][+-]?[0-9]{1,2})?", str(value)):
        return None
    number = Decimal(str(value))
    if kind != "int":
        return float(number) if abs(number) <= FLOAT_MAX else None
    return int(number) if -(2**63) <= number < 2**64 and number == int(number) else None
