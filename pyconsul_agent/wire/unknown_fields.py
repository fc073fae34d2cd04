"""Finds message fields that pyconsul's structs lack. Decoders skip them, but writes must not drop them silently."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.structs.base import Open
from pyconsul_agent.structs.config_kinds import struct_for_kind
from pyconsul_agent.structs.config_requests import ConfigEntryRequest
from pyconsul_agent.wire.field_shapes import is_set, struct_shape
from pyconsul_agent.wire.msgpack import MayLoseFields, build, build_strictly, unpack
from pyconsul_agent.wire.typed_decoding import FALLBACK_ERRORS, typed_decoder
lazy from pyconsul_agent.wire.config_entry import unpack_request

NAME_BYTES_MAX = 64


def decode_noting_unknown[T](struct_type: type[T], data: bytes, *, lost_only: bool = False) -> tuple[T, Sequence[str]]:
    """Decode a message, with the result of `build_noting_unknown`. Raises DecodeError."""
    type_as_any: Any = struct_type
    if (decoder := typed_decoder(type_as_any)) is not None:
        try:
            return decoder(data), ()
        except FALLBACK_ERRORS:
            pass  # it declines every message that has an unknown field
    return build_noting_unknown(struct_type, unpack(data), lost_only=lost_only)


def build_noting_unknown[T](struct_type: type[T], value: Any, *, lost_only: bool = False) -> tuple[T, Sequence[str]]:
    """Build a struct and return it with the sorted `Struct.Field` names of its unknown fields. Raises DecodeError.

    With `lost_only`, the fields that an `Open` struct keeps are not named.
    """
    try:
        try:
            return build_strictly(struct_type, value), ()  # shortcut: nearly every message needs only one pass
        except MayLoseFields:
            return build(struct_type, value), _unknown_fields(struct_type, value, lost_only)
    except RecursionError:
        raise DecodeError("a message is nested too deeply") from None


def _unknown_fields(struct_type: Any, value: Any, lost_only: bool) -> list[str]:
    if struct_type is ConfigEntryRequest:
        kind, value = unpack_request(value)
        if (struct_type := struct_for_kind(kind)) is None:  # an entry of an unknown kind is kept whole
            return []
    names: set[str] = set()
    _collect_unknown(struct_type, value, names, lost_only)
    return sorted(names)


def _collect_unknown(struct_type: Any, value: Any, unknown_names: set[str], lost_only: bool) -> None:
    if type(value) is list:
        for element in value:
            _collect_unknown(struct_type, element, unknown_names, lost_only)
    elif type(value) is dict:
        known_keys, nested_fields = struct_shape(struct_type)
        if not known_keys.issuperset(value) and not (lost_only and issubclass(struct_type, Open)):
            unknown_names.update(
                f"{struct_type.__name__}.{printable_name(key)}"
                for key in value.keys() - known_keys
                if is_set(key, value[key])
            )
        for key, inner_type, is_map in nested_fields:
            if item := value.get(key):
                _collect_unknown(
                    inner_type, list(item.values()) if is_map and type(item) is dict else item, unknown_names, lost_only
                )


def printable_name(name: object) -> str:
    """Return a short, printable form of a name supplied by a peer."""
    return repr(name).removeprefix("b").strip("'")[:NAME_BYTES_MAX]
