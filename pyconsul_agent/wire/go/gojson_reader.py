"""Decodes JSON request bodies into structs, matching the behavior and error messages of Go's encoding/json.

Names are case-insensitive, the last duplicate wins, and only the first value is read. Unknown fields are rejected
unless `lenient` is set. `null` is the zero value. Durations are nanosecond counts or Go duration strings. Structs
declare their own field aliases (see `structs.base`).
"""

from __future__ import annotations

import json
import math
import types
import typing
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any, NamedTuple, NoReturn

from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import fields, is_record
from pyconsul_agent.structs.absent_fields import is_unset_absent_field
from pyconsul_agent.structs.base import Duration, GoTime
from pyconsul_agent.structs.catalog import ServiceConnect
from pyconsul_agent.structs.checks import IGNORED_CHECK_KEYS, CheckType, Expectation
from pyconsul_agent.structs.health import HealthCheckDefinition
from pyconsul_agent.wire.go.gotime import parse_time
from pyconsul_agent.wire.go.gotypes import fit_duration, fit_integer, from_base64, parse_duration, quote

DEPTH_MAX = 100
NUMBER_DIGITS_MAX = 308
"""The maximum digits of an integer. float64 ends at 1.8e308, so Go accepts some 309-digit numbers that this rejects."""
SHOWN_CHARACTERS_MAX = 64


def parse(body: bytes) -> Any:
    """Parse the first JSON value in `body`. Raises ValueError with Go's message."""
    return scan(body.decode("utf-8", "replace"))[0]


def scan(text: str, pairs: Callable[[list[tuple[str, Any]]], Any] | None = None) -> tuple[Any, int]:
    """Return the first JSON value in `text` and its end offset. `pairs` builds the objects. Raises Malformed."""
    start = len(text) - len(text.lstrip(" \t\r\n"))
    try:
        value, end = (_make_decoder(pairs) if pairs else _DECODER).raw_decode(text, start)
        return (_replace_surrogates(value) if "\\u" in text else value), end
    except Malformed:
        raise
    except ValueError, RecursionError:
        SyntaxErrorFinder(text).explain()


def _replace_surrogates(value: Any) -> Any:
    """Replace lone surrogates, which escapes can produce, with U+FFFD, as Go does."""
    if isinstance(value, str):
        return value if value.isascii() else _SURROGATE_PATTERN.sub("\ufffd", value)
    if isinstance(value, list):
        return [_replace_surrogates(item) for item in value]
    if isinstance(value, dict):
        return {_replace_surrogates(name): _replace_surrogates(item) for name, item in value.items()}
    return value


_SURROGATE_PATTERN = patterns.pattern("[\ud800-\udfff]")


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(name)


class Malformed(ValueError):
    """Invalid JSON, described with Go's message. `offset` is the offset, if known."""

    def __init__(self, text: str, offset: int | None = None) -> None:
        super().__init__(text)
        self.offset = offset


class Truncated(Malformed):
    """The input ends before its JSON value does."""


def _number_range_error(text: str) -> Malformed:
    return Malformed(f"json: cannot unmarshal number {text[:SHOWN_CHARACTERS_MAX]} into Go value of type float64")


def _parse_integer(text: str) -> int:
    """Parse an integer. Reject one too large for a float64 immediately, since any later use would fail."""
    if len(text) > NUMBER_DIGITS_MAX:
        raise _number_range_error(text)
    return int(text)


def _parse_float(text: str) -> float:
    value = float(text)
    if math.isinf(value):
        raise _number_range_error(text)
    return value


def _make_decoder(pairs: Callable[[list[tuple[str, Any]]], Any] | None = None) -> json.JSONDecoder:
    return json.JSONDecoder(
        object_pairs_hook=pairs, parse_constant=_reject_constant, parse_int=_parse_integer, parse_float=_parse_float
    )


_DECODER = _make_decoder()


def quote_character(character: str) -> str:
    """Quote a character as Go's scanner does in error messages."""
    return "'\\''" if character == "'" else "'\"'" if character == '"' else f"'{quote(character)[1:-1]}'"


class SyntaxErrorFinder:
    """Scans malformed JSON to reproduce the error message of Go's scanner."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._position = 0

    def explain(self) -> NoReturn:
        """Scan the input and raise Malformed with Go's message for the first syntax error."""
        try:
            self._skip_whitespace()
            if self._position >= len(self._text):
                raise Truncated("EOF")
            self._scan_value(0)
            raise Truncated("unexpected EOF")
        except Truncated as error:
            raise Truncated(str(error), self._position) from None
        except ValueError as error:
            raise Malformed(str(error), self._position) from None

    def _skip_whitespace(self) -> None:
        while self._position < len(self._text) and self._text[self._position] in " \t\r\n":
            self._position += 1

    def _peek(self) -> str:
        self._skip_whitespace()
        if self._position >= len(self._text):
            raise Truncated("unexpected EOF")
        return self._text[self._position]

    def _raise_invalid(self, context: str) -> NoReturn:
        character = self._text[self._position]
        raise ValueError(f"invalid character {quote_character(character)} {context}")

    def _scan_value(self, depth: int) -> None:
        if depth > DEPTH_MAX:
            raise ValueError("exceeded max depth")
        character = self._peek()
        if character == "{":
            self._scan_object(depth)
        elif character == "[":
            self._scan_array(depth)
        elif character == '"':
            self._scan_string()
        elif character == "-" or character.isdigit():
            self._scan_number()
        elif character in "tfn":
            self._scan_literal({"t": "true", "f": "false", "n": "null"}[character])
        else:
            self._raise_invalid("looking for beginning of value")

    def _scan_object(self, depth: int) -> None:
        self._position += 1
        is_first = True
        while True:
            character = self._peek()
            if character == "}" and is_first:
                self._position += 1
                return
            if character != '"':
                self._raise_invalid("looking for beginning of object key string")
            self._scan_string()
            if self._peek() != ":":
                self._raise_invalid("after object key")
            self._position += 1
            self._scan_value(depth + 1)
            character = self._peek()
            if character == "}":
                self._position += 1
                return
            if character != ",":
                self._raise_invalid("after object key:value pair")
            self._position += 1
            is_first = False

    def _scan_array(self, depth: int) -> None:
        self._position += 1
        if self._peek() == "]":
            self._position += 1
            return
        while True:
            self._scan_value(depth + 1)
            character = self._peek()
            if character == "]":
                self._position += 1
                return
            if character != ",":
                self._raise_invalid("after array element")
            self._position += 1

    def _scan_string(self) -> None:
        self._position += 1
        while self._position < len(self._text):
            character = self._text[self._position]
            if character == '"':
                self._position += 1
                return
            if ord(character) < 0x20:
                self._raise_invalid("in string literal")
            if character == "\\":
                self._position += 1
                if self._position < len(self._text) and self._text[self._position] not in '"\\/bfnrtu':
                    self._raise_invalid("in string escape code")
            self._position += 1
        raise Truncated("unexpected EOF")

    def _scan_number(self) -> None:
        if self._text[self._position] == "-":
            self._position += 1
            if self._position >= len(self._text):
                raise Truncated("unexpected EOF")
            if not self._text[self._position].isdigit():
                self._raise_invalid("in numeric literal")
        while self._position < len(self._text) and self._text[self._position] in "0123456789+-.eE":
            self._position += 1

    def _scan_literal(self, word: str) -> None:
        for position, expected_char in enumerate(word):
            if self._position >= len(self._text):
                raise Truncated("unexpected EOF")
            if self._text[self._position] != expected_char:
                self._raise_invalid(f"in literal {word} (expecting '{word[position]}')")
            self._position += 1


# --- into structs ---------------------------------------------------------------------------------------------


def decode[T](target_type: type[T], value: Any, *, lenient: bool = False, snake: bool = True) -> T:
    """Convert a parsed value to the struct `target_type`. Without `snake`, accept only Go names, as transactions do.

    Raises ValueError with Go's message.
    """
    record: T = _decode_struct(target_type, _DECODE_RULES_BY_MODE[lenient, snake], value, "")
    return record


class _DecodeRules(NamedTuple):
    lenient: bool
    snake: bool


_DECODE_RULES_BY_MODE = {
    (lenient, snake): _DecodeRules(lenient, snake) for lenient in (False, True) for snake in (False, True)
}


def go_type_name(value: Any) -> str:
    """Return Go's name for the type of a JSON value."""
    if isinstance(value, bool):
        return "bool"
    if isinstance(value, str):
        return "string"
    if isinstance(value, int | float):
        return "number"
    return "array" if isinstance(value, list) else "object"


def type_mismatch_error(value: Any, path: str, go_type: str) -> ValueError:
    """Return Go's error for a value of the wrong type."""
    kind = go_type_name(value)
    if path:
        return ValueError(f"json: cannot unmarshal {kind} into Go struct field .{path} of type {go_type}")
    return ValueError(f"json: cannot unmarshal {kind} into Go value of type {go_type}")


Convert = Callable[[Any, str], Any]
"""Converts a parsed value, given its path for error texts."""


class _Field(NamedTuple):
    attribute: str
    go_name: str
    convert: Convert
    is_snake: bool
    final_type: type | None
    """The type of the parsed values that need no conversion, if there is one."""


@cache
def _fields(struct_type: Any, rules: _DecodeRules) -> dict[str, _Field]:
    """Return the struct's fields, keyed by lowercase name."""
    hints = typing.get_type_hints(struct_type)
    fields_by_name: dict[str, _Field] = {}
    for field in fields(struct_type):
        if field.metadata.get("json_hidden"):
            continue
        go_name = field.metadata["wire"]
        convert = _converter(hints[field.name], rules)
        if convert is _decode_duration and issubclass(struct_type, CheckType):
            convert = _decode_check_duration
        elif struct_type is Expectation and field.name == "status":
            convert = partial(_decode_status_codes, convert)
        elif struct_type is Expectation and field.name == "json":  # a rounded number would never match
            convert = partial(_decode_map, lambda value, path: value, "struct")
        final_type = hints[field.name] if hints[field.name] in (str, bool) else None
        if rules.snake and field.metadata.get("snake"):
            for name in (field.name, field.metadata.get("key", field.name)):
                fields_by_name.setdefault(
                    name, _Field(field.name, go_name, convert, is_snake=True, final_type=final_type)
                )
        fields_by_name[go_name.lower()] = _Field(field.name, go_name, convert, is_snake=False, final_type=final_type)
    return fields_by_name


def _decode_status_codes(convert: Convert, value: Any, path: str) -> Any:
    """Convert `Expect.Status`, treating a single code as a list of one."""
    try:
        return convert(value if isinstance(value, list) else [value], path)
    except ValueError:
        raise ValueError("Expect.Status takes a status code or a list of them, such as [200, 401]") from None


def _decode_struct(struct_type: Any, rules: _DecodeRules, value: Any, path: str) -> Any:
    if value is None:
        return struct_type()
    if not isinstance(value, dict):
        raise type_mismatch_error(value, path, f"structs.{struct_type.__name__}")
    fields = _fields(struct_type, rules)
    values: dict[str, Any] = {}
    snake_values: dict[str, Any] = {}
    for name, item in value.items():
        field = fields.get(name.lower())
        if field is None:
            if not (
                _is_ignored_field(struct_type, name.lower(), rules)
                or is_unset_absent_field(struct_type, name.lower(), item)
            ):
                raise UnknownField(name)
        elif item is not None:
            attribute, go_name, convert, is_snake, final_type = field
            if type(item) is not final_type:
                item = convert(item, f"{path}.{go_name}" if path else go_name)
            (snake_values if is_snake else values)[attribute] = item
    if snake_values:
        values.update({attribute: item for attribute, item in snake_values.items() if not values.get(attribute)})
    return struct_type(**values)


class UnknownField(ValueError):
    """A JSON object has a member that its struct lacks."""

    def __init__(self, name: str) -> None:
        super().__init__(f"json: unknown field {quote(name)}")
        self.name = name


def _is_ignored_field(struct_type: Any, name: str, rules: _DecodeRules) -> bool:
    """Return whether Consul ignores this unknown field. It decodes some structs separately and less strictly."""
    if rules.lenient or struct_type is HealthCheckDefinition or (struct_type is ServiceConnect and rules.snake):
        return True
    return struct_type is CheckType and name in IGNORED_CHECK_KEYS


_GO_TYPES: dict[Any, str] = {str: "string", int: "int", bool: "bool", float: "float64", bytes: "string"}


def _converter(hint: Any, rules: _DecodeRules) -> Convert:
    """Return the converter for a type hint. Computed once per field."""
    if (scalar_converter := _SCALAR_CONVERTERS.get(hint)) is not None:
        return scalar_converter
    if is_record(hint):
        return partial(_decode_struct, hint, rules)
    origin = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    if origin in (types.UnionType, typing.Union):
        inner_type = next(argument for argument in arguments if argument is not type(None))
        return _decode_base64 if inner_type is bytes else _converter(inner_type, rules)
    if origin is tuple:
        return partial(_list, _item_converter(arguments[0], rules), _GO_TYPES.get(arguments[0], "struct"))
    if origin is not None and issubclass(origin, Mapping):
        return partial(_decode_map, _item_converter(arguments[1], rules), _GO_TYPES.get(arguments[1], "struct"))
    return lambda value, path: decode_untyped(value)


def decode_untyped(value: Any, depth: int = 0) -> Any:
    """Return a free-form value, such as a proxy's `Config`, in a form that msgpack can encode. Raises ValueError."""
    if depth > DEPTH_MAX:
        raise ValueError("exceeded max depth")
    if isinstance(value, dict):
        return {key: decode_untyped(item, depth + 1) for key, item in value.items()}
    if isinstance(value, list):
        return [decode_untyped(item, depth + 1) for item in value]
    return fit_integer(value) if isinstance(value, int) else value


def _item_converter(hint: Any, rules: _DecodeRules) -> Convert:
    """Return the converter for list and map items. It is like `_converter`, but treats `null` as the zero value."""
    convert = _converter(hint, rules)
    if type(None) in typing.get_args(hint):
        return lambda value, path: None if value is None else convert(value, path)
    if hint in _SCALAR_CONVERTERS and hint is not Duration:
        return lambda value, path: hint() if value is None else convert(value, path)
    return convert


def _list(convert: Convert, go_type: str, value: Any, path: str) -> tuple[Any, ...]:
    if not isinstance(value, list):
        raise type_mismatch_error(value, path, f"[]{go_type}")
    return tuple([convert(item, path) for item in value])


def _decode_map(convert: Convert, go_type: str, value: Any, path: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise type_mismatch_error(value, path, f"map[string]{go_type}")
    return {key: convert(item, path) for key, item in value.items()}


def _decode_duration(value: Any, path: str) -> Duration:
    """Convert text or nanoseconds to a duration. Other types count as unset."""
    if isinstance(value, str):
        return parse_duration(value)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return Duration(0)
    return fit_duration(int(value))


def _decode_check_duration(value: Any, path: str) -> Duration:
    # compat: Consul rejects an empty string, but `Agent.service(check={...})` sends one
    return _decode_duration(value or 0, path)


def _decode_text(value: Any, path: str) -> str:
    if isinstance(value, str):
        return value
    raise type_mismatch_error(value, path, "string")


def _decode_key(value: Any, path: str) -> bytes:
    return _decode_text(value, path).encode("utf-8", "surrogateescape")


def _decode_integer(value: Any, path: str) -> int:
    if isinstance(value, int) and not isinstance(value, bool):
        if -(1 << 63) <= value < 1 << 64:
            return value
        raise ValueError(f"json: cannot unmarshal number {value} into Go struct field .{path} of type int")
    if isinstance(value, float):
        raise ValueError(f"json: cannot unmarshal number {value} into Go struct field .{path} of type int")
    raise type_mismatch_error(value, path, "int")


def _decode_bool(value: Any, path: str) -> bool:
    if isinstance(value, bool):
        return value
    raise type_mismatch_error(value, path, "bool")


def _decode_float(value: Any, path: str) -> float:
    if isinstance(value, int | float) and not isinstance(value, bool):
        return float(value)
    raise type_mismatch_error(value, path, "float64")


def _decode_base64(value: Any, path: str) -> bytes:
    """Convert base64 text or a list of numbers to bytes."""
    if not isinstance(value, list):
        return from_base64(_decode_text(value, path))
    for item in value:
        if item is not None and (type(item) is not int or not 0 <= item <= 0xFF):
            raise type_mismatch_error(item, path, "uint8")
    return bytes([item or 0 for item in value])


def _decode_time(value: Any, path: str) -> GoTime:
    return parse_time(_decode_text(value, path))


_SCALAR_CONVERTERS: dict[Any, Convert] = {
    Duration: _decode_duration,
    GoTime: _decode_time,
    str: _decode_text,
    bytes: _decode_key,
    int: _decode_integer,
    bool: _decode_bool,
    float: _decode_float,
}
