"""Decodes plain values into structs, as Go's mapstructure does for configuration. There are two modes:

* `decode` is for config entries. Names ignore case and underscores. A number is accepted as a string, a string as a
  number or bool, and a single value as a one-element list. Durations are strings or nanoseconds.
* `decode_file` is for definitions in the agent's files. Names are the file keys from `structs.base`, ignoring case.
  Types are strict, and durations are strings.

A one-element list is unwrapped where no list is expected, because HCL wraps every block in a list. Unknown keys are
reported to the caller, which decides whether to reject them.
"""

from __future__ import annotations

import types
import typing
from collections.abc import Callable, Collection, Mapping
from functools import cache
from typing import Any, cast

from pyconsul_agent.primitives.record import Record, fields, is_record
from pyconsul_agent.structs.absent_fields import is_unset_absent_field
from pyconsul_agent.structs.base import Duration, Float32, GoTime
from pyconsul_agent.structs.catalog import ExposeConfig
from pyconsul_agent.structs.checks import IGNORED_FILE_CHECK_KEYS, CheckType, Expectation
from pyconsul_agent.wire.go.gojson_reader import decode_untyped
from pyconsul_agent.wire.go.gotime import parse_time
from pyconsul_agent.wire.go.gotypes import parse_bool, parse_duration

DEPTH_MAX = 100
INTEGER_MAX = (1 << 63) - 1


class _Problems(Exception):
    """An error in converting one value."""


class DecodeResult:
    """The outcome of decoding: unknown keys and conversion errors."""

    def __init__(self) -> None:
        self.unused: list[str] = []
        self.errors: list[str] = []


def decode[T](target_type: type[T], value: object) -> tuple[T, list[str]]:
    """Build a struct from plain JSON values. Return it with the keys that were not used.

    Raises ValueError with Consul's message.
    """
    outcome = DecodeResult()
    try:
        result = _Decoder(outcome, _WEAK_RULES).struct(target_type, value, "", 0)
    except _Problems as error:
        raise ValueError(str(error)) from None
    if outcome.errors:
        lines = "".join(f"\n* {line}" for line in sorted(outcome.errors))
        raise ValueError(f"{len(outcome.errors)} error(s) decoding:\n{lines}")
    return cast(T, result), outcome.unused


def decode_file[T](target_type: type[T], value: object, path: str, outcome: DecodeResult) -> T:
    """Build a struct from the block at `path` in a configuration file, recording problems in `outcome`."""
    try:
        return cast(T, _Decoder(outcome, _STRICT_RULES).struct(target_type, value, path, 0))
    except _Problems as error:
        outcome.errors.append(str(error))
        return target_type()


def go_kind(value: object) -> str:
    """Return the Go kind of a JSON value."""
    if isinstance(value, bool):
        return "bool"
    if isinstance(value, str):
        return "string"
    if isinstance(value, int | float):
        return "float64"
    return "map" if isinstance(value, dict) else "slice"


# --- names --------------------------------------------------------------------------------------------------------


class _Field(Record):
    """A field under one of its names. `shown` is the name used in error paths."""

    attribute: str
    shown: str
    hint: Any


def _fold_name(name: str) -> str:
    return name.replace("_", "").lower()


@cache
def _go_fields(struct_type: type) -> dict[str, _Field]:
    hints = typing.get_type_hints(struct_type)
    return {
        _fold_name(field.metadata["wire"]): _Field(field.name, field.metadata["wire"], hints[field.name])
        for field in fields(struct_type)
        if field.metadata["wire"]
    } | {
        _fold_name(field.metadata["alias"]): _Field(field.name, field.metadata["wire"], hints[field.name])
        for field in fields(struct_type)
        if "alias" in field.metadata
    }


@cache
def _unset_values(struct_type: type) -> dict[str, Any]:
    return {field.name: field.metadata["unset"] for field in fields(struct_type) if field.metadata.get("unset")}


@cache
def _file_fields(struct_type: type) -> dict[str, _Field]:
    hints = typing.get_type_hints(struct_type)
    fields_by_key = {}
    for field in fields(struct_type):
        if key := field.metadata.get("key", field.name):
            fields_by_key[key] = _Field(field.name, key, hints[field.name])
            if field.metadata.get("go_key"):
                fields_by_key[field.metadata["wire"].lower()] = fields_by_key[key]
    return fields_by_key


class _DecodeRules(Record):
    """The differences between `decode` and `decode_file`."""

    fields: Callable[[type], dict[str, _Field]]
    fold: Callable[[str], str]
    scalars: Mapping[Any, Callable[[Any, str], Any]]
    listed: Callable[[Any, str], list[Any]]
    """Returns the elements of a value where a list is expected."""
    mapped: Callable[[Any], Any]
    """Converts a value to a map where possible."""
    opaque: Callable[[Any, int], Any]
    """Converts a value that has no declared type."""
    unset: Callable[[type], dict[str, Any]]
    """Returns a struct's defaults for missing keys."""
    passed_over: Collection[tuple[type, str]] = ()
    """The (struct, key) pairs that are accepted but ignored."""


class _Decoder:
    """A single decoding run. Methods take the value, its path and its nesting depth."""

    def __init__(self, outcome: DecodeResult, rules: _DecodeRules) -> None:
        self._outcome = outcome
        self._rules = rules

    def struct(self, struct_type: type, value: Any, path: str, depth: int) -> Any:
        if depth > DEPTH_MAX:
            raise _Problems("exceeded max depth")
        value = unwrap_single(value) if path else value
        if not isinstance(value, dict):
            raise _Problems(f"'{path}' expected a map, got '{go_kind(value)}'")
        fields = self._rules.fields(struct_type)
        fold = self._rules.fold
        values = dict[str, Any]()
        for key in sorted(value, key=lambda key: key not in fields or fields[key].shown != key):
            item = value[key]
            field = fields.get(fold(key))
            if field is None and (struct_type, fold(key)) in self._rules.passed_over:
                continue
            if field is None and self._rules is _WEAK_RULES and is_unset_absent_field(struct_type, fold(key), item):
                continue
            field_path = f"{path}.{field.shown if field else key}".lstrip(".")
            if field is not None and field.attribute in values and fold(key) != fold(field.shown):
                continue  # as in Consul, the older spelling is ignored if both are present
            if field is None or field.attribute in values:
                self._outcome.unused.append(f"{path}.{key}".lstrip("."))
            elif item is not None:
                if struct_type is Expectation and field.attribute == "status":
                    item = _coerce_to_list(item, field_path)  # a single status code is treated as a one-element list
                try:
                    values[field.attribute] = self.convert(field.hint, item, field_path, depth + 1)
                except _Problems as error:
                    self._outcome.errors.append(str(error))
        return struct_type(**self._rules.unset(struct_type) | values)

    def convert(self, hint: Any, value: Any, path: str, depth: int) -> Any:
        if depth > DEPTH_MAX:
            raise _Problems("exceeded max depth")
        scalar_decoder = self._rules.scalars.get(hint)
        if scalar_decoder is not None:
            return ZERO_VALUES[hint] if value is None else scalar_decoder(value, path)
        origin = typing.get_origin(hint)
        arguments = typing.get_args(hint)
        if origin in (types.UnionType, typing.Union):
            inner_type = next(argument for argument in arguments if argument is not type(None))
            return None if value is None else self.convert(inner_type, value, path, depth)
        if origin is tuple:
            return tuple(
                self.convert(arguments[0], item, f"{path}[{position}]", depth + 1)
                for position, item in enumerate(self._rules.listed(value, path))
            )
        if hint is Any:
            return self._rules.opaque(value, depth)
        if is_record(hint):
            return self.struct(cast(type, hint), {} if value is None else value, path, depth)
        return self._decode_mapping(arguments[1], value, path, depth)

    def _decode_mapping(self, hint: Any, value: Any, path: str, depth: int) -> Mapping[str, Any]:
        value = self._rules.mapped(value)
        if not isinstance(value, dict):
            raise _Problems(f"'{path}' expected a map, got '{go_kind(value)}'")
        return {key: self.convert(hint, item, f"{path}[{key}]", depth + 1) for key, item in value.items()}


def unwrap_single(value: Any) -> Any:
    """Return the element of a one-element list, or any other value unchanged."""
    return value[0] if isinstance(value, list) and len(value) == 1 else value


# --- weak types ---------------------------------------------------------------------------------------------------


def _coerce_to_list(value: Any, path: str) -> list[Any]:
    return value if isinstance(value, list) else [] if value == {} else [value]


def _merge_blocks(value: Any) -> Any:
    if isinstance(value, list) and all(isinstance(item, dict) for item in value):
        return {key: item for block in value for key, item in block.items()}
    return value


def convert_untyped(value: Any, depth: int = 0) -> Any:
    """Convert an untyped value. Numbers become floats, as in JSON. Raises `_Problems` if it is nested too deeply."""
    if depth > DEPTH_MAX:
        raise _Problems("exceeded max depth")
    if isinstance(value, dict):
        return {key: convert_untyped(item, depth + 1) for key, item in value.items()}
    if isinstance(value, list):
        return [convert_untyped(item, depth + 1) for item in value]
    if isinstance(value, int) and not isinstance(value, bool):
        try:
            return float(value)
        except OverflowError:
            raise _Problems("a number is out of range") from None
    return value


def _unconvertible_error(value: Any, path: str, expected_type: str) -> _Problems:
    names = {"map": "map[string]interface {}", "slice": "[]interface {}"}
    kind = go_kind(value)
    return _Problems(f"'{path}' expected type '{expected_type}', got unconvertible type '{names.get(kind, kind)}'")


def _decode_text(value: Any, path: str) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "1" if value else "0"
    if isinstance(value, int):
        return str(value) if abs(value) <= INTEGER_MAX else _raise_out_of_range(path)
    if isinstance(value, float):
        return format(value, "f").rstrip("0").rstrip(".")
    if value == []:
        return ""
    raise _unconvertible_error(value, path, "string")


def _raise_out_of_range(path: str) -> Any:
    raise _Problems(f"cannot parse '{path}': value out of range")


def _decode_integer(value: Any, path: str) -> int:
    if isinstance(value, bool):
        return int(value)
    if isinstance(value, str):
        try:
            value = int(value, 0) if len(value) <= 24 else _raise_out_of_range(path)
        except ValueError:
            raise _Problems(
                f"cannot parse '{path}' as int: strconv.ParseInt: parsing \"{value}\": invalid syntax"
            ) from None
    if not isinstance(value, int | float):
        raise _unconvertible_error(value, path, "int")
    if abs(value) > INTEGER_MAX:
        _raise_out_of_range(path)
    return int(value)


def _decode_float(value: Any, path: str) -> float:
    if isinstance(value, str):
        try:
            return float(value)
        except ValueError:
            raise _Problems(
                f"cannot parse '{path}' as float: strconv.ParseFloat: parsing \"{value}\": invalid syntax"
            ) from None
    if not isinstance(value, int | float):
        raise _unconvertible_error(value, path, "float64")
    try:
        return float(value)
    except OverflowError:
        return cast(float, _raise_out_of_range(path))


def _decode_bool(value: Any, path: str) -> bool:
    if isinstance(value, int | float):
        return bool(value)
    if isinstance(value, str):
        try:
            return value != "" and parse_bool(value)
        except ValueError as error:
            raise _Problems(f"cannot parse '{path}' as bool: {error}") from None
    raise _unconvertible_error(value, path, "bool")


def _decode_duration(value: Any, path: str) -> Duration:
    if isinstance(value, str):
        try:
            return parse_duration(value)
        except ValueError as error:
            raise _Problems(f"error decoding '{path}': {error}") from None
    return Duration(_decode_integer(value, path))


def _decode_time(value: Any, path: str) -> GoTime:
    if not isinstance(value, str):
        raise _unconvertible_error(value, path, "time.Time")
    try:
        return parse_time(value)
    except ValueError as error:
        raise _Problems(f"error decoding '{path}': {error}") from None


def _decode_bytes(value: Any, path: str) -> bytes:
    return _decode_text(value, path).encode("utf-8", "surrogateescape")


ZERO_VALUES: Mapping[Any, Any] = {
    str: "",
    int: 0,
    float: 0.0,
    Float32: Float32(0.0),
    bool: False,
    Duration: Duration(0),
    GoTime: GoTime(),
    bytes: b"",
}

_WEAK_RULES = _DecodeRules(
    fields=_go_fields,
    fold=_fold_name,
    scalars={
        str: _decode_text,
        int: _decode_integer,
        float: _decode_float,
        Float32: _decode_float,
        bool: _decode_bool,
        Duration: _decode_duration,
        GoTime: _decode_time,
        bytes: _decode_bytes,
    },
    listed=_coerce_to_list,
    mapped=_merge_blocks,
    opaque=convert_untyped,
    unset=lambda form: {},
)


# --- the types of files -------------------------------------------------------------------------------------------


def unconvertible_message(path: str, value: Any, expected_type: str) -> str:
    """Return Consul's error message for a value of the wrong type."""
    kind = "int" if type(value) is int else go_kind(value)
    names = {"map": "map[string]interface {}", "slice": "[]interface {}"}
    text = f"'{path}' expected type '{expected_type}', got unconvertible type '{names.get(kind, kind)}'"
    if not isinstance(value, str | int | float):
        return text
    return f"{text}, value: '{str(value).lower() if isinstance(value, bool) else value}'"


def _decode_file_text(value: Any, path: str) -> str:
    if isinstance(value := unwrap_single(value), str):
        return value
    raise _Problems(unconvertible_message(path, value, "string"))


def _decode_file_integer(value: Any, path: str) -> int:
    value = unwrap_single(value)
    if isinstance(value, bool) or not isinstance(value, int | float):  # as in Consul, a fraction is dropped
        raise _Problems(unconvertible_message(path, value, "int"))
    return int(value) if abs(value) <= INTEGER_MAX else cast(int, _raise_out_of_range(path))


def _decode_file_bool(value: Any, path: str) -> bool:
    if isinstance(value := unwrap_single(value), bool):
        return value
    raise _Problems(unconvertible_message(path, value, "bool"))


def _decode_file_duration(value: Any, path: str) -> Duration:
    text = _decode_file_text(value, path)
    try:
        return parse_duration(text)
    except ValueError as error:
        raise _Problems(f'{path}: invalid duration: "{text}": {error}') from None


def _decode_file_list(value: Any, path: str) -> list[Any]:
    if isinstance(value, list):
        return value
    raise _Problems(f"'{path}': source data must be an array or slice, got {go_kind(value)}")


def _blocks_as_objects(value: Any, depth: int) -> Any:
    """Convert an untyped value, unwrapping the lists that HCL puts around blocks.

    Maps that are not blocks stay as is.
    """
    if depth > DEPTH_MAX:
        raise _Problems("exceeded max depth")
    unwrapped_value = unwrap_single(value)
    if unwrapped_value is value or not isinstance(unwrapped_value, dict):
        try:
            return decode_untyped(unwrapped_value, depth)
        except ValueError as error:
            raise _Problems(str(error)) from None
    return {key: _blocks_as_objects(item, depth + 1) for key, item in unwrapped_value.items()}


_STRICT_RULES = _DecodeRules(
    fields=_file_fields,
    fold=str.lower,
    scalars={
        str: _decode_file_text,
        int: _decode_file_integer,
        bool: _decode_file_bool,
        Duration: _decode_file_duration,
    },
    listed=_decode_file_list,
    mapped=unwrap_single,
    opaque=_blocks_as_objects,
    unset=_unset_values,
    passed_over={(CheckType, name) for name in IGNORED_FILE_CHECK_KEYS} | {(ExposeConfig, "port")},
)
