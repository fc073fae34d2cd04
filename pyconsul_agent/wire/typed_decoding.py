"""Decodes ordinary msgpack messages with msgspec, which builds the structs in C.

`wire.msgpack` defines what a message means, and decodes whatever a decoder from this module declines: unknown fields,
nil in place of a zero value, text that is not UTF-8, the bin and ext types, deep nesting, and all malformed data.

msgspec needs help with two types:

* Consul sends `bytes` as a string, which msgspec does not accept. A struct that contains bytes is decoded into a twin
  that leaves them packed, and is then copied. Bytes in a list or a map are decoded as text.
* msgspec accepts more in an `Any` than `wire.msgpack` does, so these values are checked afterward.
"""

from __future__ import annotations

import types
import typing
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

import msgspec

from pyconsul_agent.primitives.record import Record, fields
from pyconsul_agent.structs.base import Duration, Float32
from pyconsul_agent.wire.field_shapes import is_plain_struct
from pyconsul_agent.wire.go.compiled import compile_function, field_types
from pyconsul_agent.wire.msgpack_scanner import DEPTH_MAX

FALLBACK_ERRORS = (msgspec.DecodeError, KeyError, ValueError, TypeError, OverflowError, RecursionError)
"""The errors with which a decoder declines a message. They do not mean that the message is invalid."""

_SCALAR_TYPES = frozenset({str, int, float, bool, type(None), Duration, Float32})
_PACKED_NIL = b"\xc0"
_STRING_HEADER_BYTES = dict.fromkeys(range(0xA0, 0xC0), 1) | {0xD9: 2, 0xDA: 3, 0xDB: 5}
"""The size of a packed string's header, by its first byte. Any other value raises KeyError, and is thus declined."""


class _Unsupported(Exception):
    """Raised for a type that only `wire.msgpack` can decode."""


class _DecodePlan(Record):
    """The type that msgspec decodes, and the function, if any, that checks its result and returns the final value."""

    decoded: Any
    finish: Callable[[Any], Any] | None = None


_PACKED_BYTES = _DecodePlan(msgspec.Raw)


@cache
def typed_decoder(target_type: Any) -> Callable[[bytes], Any] | None:
    """Return a decoder for `target_type`, or None if the type is not supported.

    The decoder raises one of `FALLBACK_ERRORS`.
    """
    try:
        plan = _plan_for_type(target_type)
    except _Unsupported:
        return None
    decode = msgspec.msgpack.Decoder(plan.decoded).decode
    finish = plan.finish
    return decode if finish is None else lambda data: finish(decode(data))


@cache
def _plan_for_type(hint: Any) -> _DecodePlan:
    if hint in _SCALAR_TYPES:
        return _DecodePlan(hint)
    if hint is bytes:
        return _DecodePlan(str, str.encode)
    if hint is Any:
        return _DecodePlan(Any, _check_free_form)
    if is_plain_struct(hint):
        return _struct_plan(hint)
    return _container_plan(hint)


def _container_plan(hint: Any) -> _DecodePlan:
    origin = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    is_map = origin in (Mapping, dict) and arguments[0] is str
    if not (is_map or origin is list or arguments[1:] == (...,) or _is_optional(hint)):
        raise _Unsupported
    item = _plan_for_type(arguments[1] if is_map else arguments[0])
    finish = item.finish
    if finish is None:
        return _DecodePlan(hint)
    if is_map:
        return _DecodePlan(origin[str, item.decoded], lambda value: {key: finish(item) for key, item in value.items()})
    if _is_optional(hint):
        return _DecodePlan(item.decoded | None, lambda value: None if value is None else finish(value))
    return _DecodePlan(origin[item.decoded, *arguments[1:]], lambda value: origin(map(finish, value)))


def _struct_plan(kind: Any) -> _DecodePlan:
    hints = field_types(kind)
    zero_struct = kind()
    plans = {}
    needs_mirror = False
    for name in (field.name for field in fields(kind)):
        hint = typing.get_args(hints[name])[0] if _is_optional(hints[name]) else hints[name]
        is_recursive = _can_contain(hint, kind, set())
        if is_recursive:
            plans[name] = _DecodePlan(hint, _raise_for_fallback)
        elif _is_optional(hints[name]) and is_plain_struct(hint) and typed_decoder(hint) is None:
            # An optional part, such as a transaction's intention, is usually nil. Any other value is declined.
            plans[name] = _DecodePlan(bool, _raise_for_fallback)
        elif hint is bytes:
            plans[name] = _PACKED_BYTES
        else:
            plans[name] = _plan_for_type(hint)
        # Nil means the field's default, but msgspec would store None in any field that allows it.
        loses_default = (hint is Any or _is_optional(hints[name])) and getattr(zero_struct, name) is not None
        needs_mirror |= loses_default or plans[name].decoded != hint
    if needs_mirror:
        return _mirror_struct_plan(kind, plans)
    checks = {f"check_{name}": plan.finish for name, plan in plans.items() if plan.finish}
    lines = [f"if value.{name} is not None: check_{name}(value.{name})" for name, plan in plans.items() if plan.finish]
    return _DecodePlan(
        kind, compile_function(f"{kind.__name__}, checked", [*lines, "return value"], checks) if lines else None
    )


def _mirror_struct_plan(kind: Any, plans: Mapping[str, _DecodePlan]) -> _DecodePlan:
    """Define a struct that has the decoded types of these fields, and generate the function that copies it."""
    mirror_struct = msgspec.defstruct(
        kind.__name__,
        [
            (name, plan.decoded, _PACKED_NIL) if plan is _PACKED_BYTES else (name, plan.decoded | None, None)
            for name, plan in plans.items()
        ],
        rename={field.name: field.metadata["wire"] for field in fields(kind)},
        forbid_unknown_fields=True,
        gc=False,  # a decoded message has no cycles
    )
    names = {"kind": kind, "zero": kind(), "nil": _PACKED_NIL, "header_bytes": _STRING_HEADER_BYTES}
    names |= {f"finish_{name}": plan.finish for name, plan in plans.items()}
    lines = []
    for name, plan in plans.items():
        if plan is _PACKED_BYTES:
            content = "packed[header_bytes[packed[0]]:]"
            lines.append(f"    {name}=zero.{name} if (packed := bytes(value.{name})) == nil else {content},")
            continue
        expression = f"finish_{name}(value.{name})" if plan.finish else f"value.{name}"
        lines.append(f"    {name}=zero.{name} if value.{name} is None else {expression},")
    return _DecodePlan(
        mirror_struct, compile_function(f"{kind.__name__} from its twin", ["return kind(", *lines, ")"], names)
    )


def _is_optional(hint: Any) -> bool:
    return typing.get_origin(hint) in (types.UnionType, typing.Union) and typing.get_args(hint)[1:] == (type(None),)


def _can_contain(hint: Any, kind: type, visited: set[Any]) -> bool:
    """Return whether a value of the type `hint` can be or contain a `kind`."""
    if hint in _SCALAR_TYPES or hint in visited:
        return False
    visited.add(hint)
    parts = field_types(hint).values() if is_plain_struct(hint) else typing.get_args(hint)
    return hint is kind or any(_can_contain(part, kind, visited) for part in parts)


def _raise_for_fallback(value: Any) -> Any:
    raise ValueError("the value needs the lenient decoder")


def _check_free_form(value: Any, depth: int = 0) -> Any:
    """Return a free-form value if it consists of scalars, lists and maps, and decline it otherwise."""
    if type(value) in _SCALAR_TYPES:
        return value
    if type(value) not in (list, dict) or depth > DEPTH_MAX:
        _raise_for_fallback(value)
    parts = value if type(value) is list else (*value, *value.values())
    for part in parts:
        _check_free_form(part, depth + 1)
    return value
