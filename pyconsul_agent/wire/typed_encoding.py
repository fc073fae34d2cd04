"""Encodes replies with msgspec, with the same bytes as the general encoder in `wire.msgpack`.

msgspec writes today's msgpack, which differs from Consul's dialect only for bytes and for text of 32 bytes or more. So
a value is first *prepared*: structs become dicts, and such strings become `msgspec.Raw`, which is written as it is.

Most fields of a catalog row have their default. A struct is therefore prepared by copying a template of the encoded
defaults, and replacing the fields that differ.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import msgpack
import msgspec
from msgspec import Raw

from pyconsul_agent.primitives.record import fields, is_record
from pyconsul_agent.structs.base import Float32, write_condition
from pyconsul_agent.wire.field_shapes import is_plain_struct
from pyconsul_agent.wire.go.compiled import FunctionsByType, compile_function, field_types

SHORT_TEXT_BYTES = 32
"""Text of fewer bytes than this has the same encoding in both dialects."""

_write = msgspec.msgpack.encode


class TypedEncoder:
    """Encodes structs, containers and strings. All other values are passed to `fallback_encode`."""

    def __init__(self, fallback_encode: Callable[[Any], bytes]) -> None:
        self._fallback_encode = fallback_encode
        self._preparers = FunctionsByType(self._preparer)

    def encode(self, value: object) -> bytes:
        """Encode one message."""
        return _write(self._preparers[type(value)](value))

    def _preparer(self, kind: type) -> Callable[[Any], Any]:
        scalar_preparers: dict[type, Callable[[Any], Any]] = {
            str: _prepare_text,
            bytes: _prepare_raw,
            tuple: self._prepare_sequence,
            list: self._prepare_sequence,
            dict: self._prepare_mapping,
        }
        if kind in scalar_preparers:
            return scalar_preparers[kind]
        if kind in (int, bool, float, type(None)):
            return lambda value: value
        if has_template(kind):
            return self._struct_preparer(kind)
        return lambda value: Raw(self._fallback_encode(value))

    def _prepare_sequence(self, value: Sequence[Any]) -> Any:
        for item in value:
            if not (type(item) is str and len(item) < SHORT_TEXT_BYTES and item.isascii()):
                return [self._preparers[type(item)](item) for item in value]
        return value

    def _prepare_mapping(self, value: dict[Any, Any]) -> Any:
        result = {}
        for key, item in value.items():
            if not (type(key) is str and len(key) < SHORT_TEXT_BYTES and key.isascii()):
                return self._encoded_mapping(value)
            is_short = type(item) is str and len(item) < SHORT_TEXT_BYTES and item.isascii()
            result[key] = item if is_short else self._preparers[type(item)](item)
        return result

    def _encoded_mapping(self, value: dict[Any, Any]) -> Raw:
        """Encode a map with a long key right away, because a `Raw` cannot be the key of a dict."""
        parts = [self.encode(part) for pair in value.items() for part in pair]
        return Raw(msgpack.Packer().pack_map_header(len(value)) + b"".join(parts))

    def _struct_preparer(self, kind: type) -> Callable[[Any], Any]:
        template: dict[str, Raw] = {}
        names: dict[str, Any] = {"template": template, "by_type": self._preparers}
        zero_struct = kind()
        lines = ["result = template.copy()"]
        for field in sorted(fields(kind), key=lambda field: str(field.metadata["wire"])):
            key = field.metadata["wire"]
            item = f"value.{field.name}"
            hint = field_types(kind)[field.name]
            default = names[f"zero_{field.name}"] = getattr(zero_struct, field.name)
            template[key] = Raw(self._fallback_encode(default))
            expression = f"by_type[type({item})]({item})"
            if hint is str:
                expression = (
                    f"{item} if type({item}) is str and len({item}) < {SHORT_TEXT_BYTES} and "
                    f"{item}.isascii() else {expression}"
                )
            elif hint in (int, bool):
                expression = f"{item} if type({item}) is {hint.__name__} else {expression}"
            if condition := write_condition(field, hint, "omit_zero"):
                lines += [f"if {condition}: result[{key!r}] = {expression}", f"else: del result[{key!r}]"]
            else:
                comparison = "!=" if is_record(default) else "is not"
                lines.append(f"if {item} {comparison} zero_{field.name}: result[{key!r}] = {expression}")
        return compile_function(f"{kind.__name__} for msgspec", [*lines, "return result"], names)


@cache
def has_template(kind: Any) -> bool:
    """Return whether `TypedEncoder` handles this struct itself."""
    if not is_plain_struct(kind) or Float32 in field_types(kind).values():
        return False
    return all(len(field.metadata["wire"]) < SHORT_TEXT_BYTES for field in fields(kind))


def _prepare_text(value: str) -> str | Raw:
    if len(value) < SHORT_TEXT_BYTES and value.isascii():
        return value
    return _prepare_raw(value.encode("utf-8", "surrogateescape"))


def _prepare_raw(value: bytes) -> Raw:
    size = len(value)
    if size < SHORT_TEXT_BYTES:
        return Raw((0xA0 + size).to_bytes() + value)
    if size <= 0xFFFF:
        return Raw((0xDA_0000 + size).to_bytes(3) + value)
    return Raw((0xDB_0000_0000 + size).to_bytes(5) + value)
