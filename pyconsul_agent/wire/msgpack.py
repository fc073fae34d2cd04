"""Encodes and decodes structs in the msgpack dialect of Consul's RPC, Raft and gossip.

This is the old "raw" dialect of go-msgpack 0.5. A struct is a map of all its Go field names in bytewise order. Text and
bytes are both "raw" (`a0`-`bf`, `da`, `db`). A nil slice, map, pointer or []byte is `c0` inside a message, and the
empty value of its type at the top level.

Decoding is lenient: unknown keys are skipped, missing and nil fields are zero, and the newer string and bin types are
accepted. As in Consul, a number in place of a string, or a float in place of an integer, is rejected. Ordinary
messages take a faster path with the same results, `wire.typed_decoding`.
"""

from __future__ import annotations

import types
import typing
from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from importlib import import_module
from typing import Any, cast

import msgpack

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import fields, is_record
from pyconsul_agent.structs.base import (
    CUSTOM_CODEC_MODULE,
    CUSTOM_ENCODED_STRUCTS,
    Duration,
    Float32,
    GoTime,
    Open,
    write_condition,
)
from pyconsul_agent.structs.slices import HoldsRows
from pyconsul_agent.wire.field_shapes import preserve_unknown_fields, struct_shape
from pyconsul_agent.wire.go.compiled import FunctionsByType, compile_function, dict_source_lines, field_types
from pyconsul_agent.wire.go.gotime import decode_time, encode_time
from pyconsul_agent.wire.go.gotypes import fit_integer
from pyconsul_agent.wire.typed_decoding import FALLBACK_ERRORS, typed_decoder
from pyconsul_agent.wire.typed_encoding import TypedEncoder, has_template

Convert = Callable[[Any], Any]

TEXT_ERROR_HANDLER = "surrogateescape"


def encode(value: object) -> bytes:
    """Encode one message: a struct, a list or tuple of structs, a mapping, or a scalar."""
    value_type: Any = type(value)
    if isinstance(value, HoldsRows) and has_template(value_type):
        return encode_rows(value)
    try:
        # Use a new packer: a shared one could be re-entered by other threads or by its own callbacks.
        packer = msgpack.Packer(default=to_plain_shallow, strict_types=True, use_bin_type=False)
        data: bytes = packer.pack(value)
    except UnicodeEncodeError:  # an error handler would make the packer copy every string, so only `pack` has one
        return pack(to_plain(value))
    except TypeError:  # as in `pack`
        return _pack_with_float32(to_plain(value))
    return data


encode_rows = TypedEncoder(encode).encode
"""Encodes like `encode`. It is faster for the rows of replies, but takes longer to set up for each type."""


def pack(value: object) -> bytes:
    """Pack plain values (dicts in the order given) in the raw flavor."""
    try:
        packer = msgpack.Packer(use_bin_type=False, unicode_errors=TEXT_ERROR_HANDLER)
        return cast(bytes, packer.pack(value))
    except TypeError:  # the value contains a Single, or cannot be packed at all
        return _pack_with_float32(value)


class Single:
    """A float that is packed in four bytes."""

    __slots__ = ("value",)

    def __init__(self, value: float) -> None:
        self.value = value


def _pack_with_float32(value: object) -> bytes:
    """Pack a value that contains a Single. This needs a slow path because the library uses one size for all floats."""
    if isinstance(value, Single):
        return cast(bytes, msgpack.packb(value.value, use_single_float=True))
    packer = msgpack.Packer(use_bin_type=False, unicode_errors=TEXT_ERROR_HANDLER, autoreset=False)
    if isinstance(value, dict):
        packer.pack_map_header(len(value))
        return cast(bytes, packer.bytes()) + b"".join(pack(item) for pair in value.items() for item in pair)
    if isinstance(value, list | tuple):
        packer.pack_array_header(len(value))
        return cast(bytes, packer.bytes()) + b"".join(map(pack, value))
    raise TypeError(f"cannot be sent as msgpack: {type(value).__name__}")


def decode[T](target_type: type[T], data: bytes) -> T:
    """Decode `data` as `target_type` (a struct, `list[...]`, `str`, `bool`, ...). Raises DecodeError."""
    type_as_any: Any = target_type
    if (decoder := typed_decoder(type_as_any)) is not None:
        try:
            value: T = decoder(data)
        except FALLBACK_ERRORS:
            pass  # the lenient decoder accepts the message, or says what is wrong with it
        else:
            return value
    return build(target_type, unpack(data))


def unpack(data: bytes) -> Any:
    """Unpack `data` to plain values, with raw strings as bytes. Declared lengths cannot exceed the data present."""
    try:
        return msgpack.unpackb(data, raw=True, strict_map_key=False)
    except msgpack.ExtraData as error:
        raise DecodeError("trailing bytes after the msgpack value") from error
    except (ValueError, msgpack.UnpackException, RecursionError, TypeError) as error:
        raise DecodeError(f"malformed msgpack: {type(error).__name__}: {error}"[:200]) from error


def build[T](target_type: type[T], value: object) -> T:
    """Turn an unpacked plain value into `target_type`. Raises DecodeError."""
    type_as_any: Any = target_type
    result: T = _builder(type_as_any)(value)
    return result


class MayLoseFields(Exception):
    """Raised when a value has a field that its struct lacks, or uses an encoding that could hide such a field."""


def build_strictly[T](target_type: type[T], value: object) -> T:
    """Convert an unpacked value like `build`, but raise MayLoseFields if any field might be dropped."""
    type_as_any: Any = target_type
    result: T = _builder(type_as_any, True)(value)
    return result


def to_plain(value: object) -> Any:
    """Convert a struct, or a container of structs, to plain values with keys in wire order."""
    kind = type(value)
    if kind in _SCALAR_TYPES:
        return value
    if kind is list:
        return [to_plain(item) for item in cast(list[Any], value)]
    if kind is dict:
        return {key: to_plain(item) for key, item in cast(dict[Any, Any], value).items()}
    return to_plain(to_plain_shallow(value))


def plain_fields(value: Any) -> dict[str, Any]:
    """Convert a struct to a sorted plain map."""
    kind: Any = type(value)
    return {name: to_plain(item) for name, item in _fields_converter(kind)(value).items()}


# --- encoding -------------------------------------------------------------------------------------------------


_SCALAR_TYPES = frozenset({str, bytes, int, float, bool, type(None), Single})


def to_plain_shallow(value: Any) -> Any:
    """Convert a value to a scalar, list or dict, one level deep. The packer calls this again for nested values."""
    return _SHALLOW_CONVERTERS[type(value)](value)


def _shallow_converter(kind: type) -> Convert:
    """Return the function that `to_plain_shallow` uses for exactly this type."""
    if kind is tuple:
        return list
    if kind is GoTime:
        return encode_time
    if kind in CUSTOM_ENCODED_STRUCTS:
        return _custom_codec(kind)[0]
    if kind is not Single and is_record(kind):
        return _fields_converter(kind)
    for base, convert in ((Mapping, dict), (int, int), (str, str)):  # the last two are for enumerations
        if issubclass(kind, base):
            return cast(Convert, convert)
    raise TypeError(f"cannot be sent as msgpack: {kind.__name__}")


_SHALLOW_CONVERTERS = FunctionsByType(_shallow_converter)


@cache
def _custom_codec(kind: type) -> tuple[Convert, Convert]:
    """Return the encoder and decoder of a struct with a custom format. Loaded lazily, since few processes need one."""
    return cast(tuple[Convert, Convert], import_module(CUSTOM_CODEC_MODULE).CUSTOM_CODECS[kind.__name__])


@cache
def _fields_converter(kind: type) -> Callable[[Any], dict[str, Any]]:
    """Return a function that converts a struct to a map of its field values, sorted by wire name."""
    hints = field_types(kind)
    members = []
    for field in sorted(fields(kind), key=lambda field: str(field.metadata["wire"])):
        item = f"Single(value.{field.name})" if hints[field.name] is Float32 else f"value.{field.name}"
        members.append((field.metadata["wire"], item, write_condition(field, hints[field.name], "omit_zero")))
    lines = dict_source_lines(members)
    if issubclass(kind, Open):
        lines.append("if '' in result: result = dict(sorted((result.pop('') | result).items()))")
    return compile_function(f"{kind.__name__} to msgpack", [*lines, "return result"], {"Single": Single})


# --- decoding -------------------------------------------------------------------------------------------------


@cache
def _builder(target_type: Any, strict: bool = False) -> Convert:
    scalar_decoder = _SCALAR_DECODERS.get(target_type)
    if scalar_decoder is not None:
        return scalar_decoder
    origin = typing.get_origin(target_type)
    arguments = typing.get_args(target_type)
    if origin in (types.UnionType, typing.Union):
        inner_types = [argument for argument in arguments if argument is not type(None)]
        return _optional_builder(_builder(inner_types[0], strict) if len(inner_types) == 1 else _reject_untyped)
    if origin is tuple:
        return _sequence_builder(_builder(arguments[0], strict), tuple)
    if origin is list:
        return _sequence_builder(_builder(arguments[0], strict), list)
    if origin in (Mapping, dict) or origin is typing.get_origin(Mapping[str, int]):
        return _mapping_builder(_builder(arguments[1], strict))
    if target_type in CUSTOM_ENCODED_STRUCTS:
        return _reject_opaque if strict else _custom_codec(cast(Any, target_type))[1]
    if is_record(target_type):
        return fields_builder(cast(type, target_type), strict)
    raise TypeError(f"no msgpack encoding for {target_type!r}")


def _type_error(value: object, expected_type: str) -> DecodeError:
    return DecodeError(f"cannot decode {type(value).__name__} as {expected_type}")


def _decode_text(value: Any) -> str:
    if type(value) is bytes:
        return value.decode("utf-8", TEXT_ERROR_HANDLER)
    if value is None:
        return ""
    if type(value) is str:
        return value
    raise _type_error(value, "string")


def _decode_raw(value: Any) -> bytes:
    if type(value) is bytes:
        return value
    if value is None:
        return b""
    raise _type_error(value, "bytes")


def _decode_integer(value: Any) -> int:
    if type(value) is int:
        return value
    if value is None:
        return 0
    raise _type_error(value, "integer")


def _decode_float(value: Any) -> float:
    if type(value) is float:
        return value
    if type(value) is int:
        return float(value)
    if value is None:
        return 0.0
    raise _type_error(value, "float")


def _decode_bool(value: Any) -> bool:
    if type(value) is bool:
        return value
    if value is None:
        return False
    raise _type_error(value, "bool")


def _decode_time(value: Any) -> GoTime:
    return decode_time(_decode_raw(value))


def _decode_any(value: Any) -> Any:
    """Decode an `interface{}`: raw strings become text, and everything else keeps its dynamic type."""
    if type(value) is bytes:
        return value.decode("utf-8", TEXT_ERROR_HANDLER)
    if type(value) is list:
        return [_decode_any(item) for item in value]
    if type(value) is dict:
        return {_decode_any(key): _decode_any(item) for key, item in value.items()}
    if type(value) is int:  # `build` also gets the content of JSON files
        return fit_integer(value)
    return value


_SCALAR_DECODERS: dict[Any, Convert] = {
    str: _decode_text,
    bytes: _decode_raw,
    int: _decode_integer,
    float: _decode_float,
    bool: _decode_bool,
    Duration: _decode_integer,
    Float32: _decode_float,
    GoTime: _decode_time,
    Any: _decode_any,
}


def _optional_builder(convert: Convert) -> Convert:
    def build_optional(value: Any) -> Any:
        return None if value is None else convert(value)

    return build_optional


def _sequence_builder(convert: Convert, container: Callable[[Iterable[Any]], Any]) -> Convert:
    def build_sequence(value: Any) -> Any:
        if type(value) is list:
            return container(map(convert, value))
        if value is None:
            return container([])
        raise _type_error(value, "array")

    return build_sequence


def _mapping_builder(convert: Convert) -> Convert:
    def build_mapping(value: Any) -> Any:
        if type(value) is dict:
            return {_decode_text(key): convert(item) for key, item in value.items()}
        if value is None:
            return {}
        raise _type_error(value, "map")

    return build_mapping


def _reject_untyped(value: Any) -> Any:
    raise DecodeError("cannot decode a value whose kind is not specified")


def _reject_opaque(value: Any) -> Any:
    raise MayLoseFields


@cache
def fields_builder(kind: type, strict: bool = False) -> Convert:
    """Return a function that converts an unpacked map to a struct of `kind`."""
    builder = _compile_builder(kind, strict)
    return preserve_unknown_fields(kind, builder) if issubclass(kind, Open) else builder


_UNCONVERTED_TYPES: dict[Any, str] = {
    bytes: "bytes",
    bytes | None: "bytes",
    int: "int",
    Duration: "int",
    bool: "bool",
    float: "float",
}
"""Maps a type hint to the exact type whose values need no conversion."""


def _compile_builder(kind: Any, strict: bool) -> Convert:
    """Generate a builder with one statement per field.

    It is twice as fast as a loop, and decoding dominates RPC time.
    """
    hints = field_types(kind)
    names = {"kind": kind, "no_map": _decode_non_map, "zero": kind()}
    lines = ["if type(value) is not dict: return no_map(kind, value)", "get = value.get"]
    if strict:
        names |= {"covers": struct_shape(kind)[0].issuperset, "MayLoseFields": MayLoseFields}
        lines.append("if not covers(value): raise MayLoseFields")
    for field in fields(kind):
        name = field.name
        hint = hints[field.name]
        names[f"zero_{name}"] = getattr(names["zero"], name)
        names[f"build_{name}"] = partial(_resolve_builder, names, f"build_{name}", hint, strict)
        expression = f"zero_{name} if item is None else build_{name}(item)"
        if hint is str:
            expression = f"item.decode('utf-8', {TEXT_ERROR_HANDLER!r}) if type(item) is bytes else {expression}"
        elif hint in _UNCONVERTED_TYPES:
            expression = f"item if type(item) is {_UNCONVERTED_TYPES[hint]} else {expression}"
        lines += [f"item = get({field.metadata['wire'].encode()!r})", f"field_{name} = {expression}"]
    lines.append(f"return kind({', '.join(f'{field.name}=field_{field.name}' for field in fields(kind))})")
    return compile_function(f"{kind.__name__} from msgpack{', strictly' if strict else ''}", lines, names)


def _resolve_builder(names: dict[str, Any], name: str, hint: Any, strict: bool, value: Any) -> Any:
    """Replace this stub with the field's builder on the first non-nil value.

    This is lazy because structs can nest recursively.
    """
    if typing.get_origin(hint) in (types.UnionType, typing.Union) and typing.get_args(hint)[1:] == (type(None),):
        hint = typing.get_args(hint)[0]
    names[name] = _builder(hint, strict)
    return names[name](value)


def _decode_non_map(kind: type, value: Any) -> Any:
    if value is None or value == []:
        return kind()
    raise DecodeError(f"Only encoded map or array can be decoded into a struct. ({type(value).__name__})")
