"""Parses Consul's JSON into frozen dataclasses. Missing and null fields become zero values, as in Go.

A field named `service_id` is read from `ServiceID`, unless `json_key("Name")` specifies another JSON name. The
annotation determines the conversion: string, number, `bytes` (from base64), `timedelta`, `datetime`, tuple, mapping,
another dataclass, or `Any` for a frozen copy.
"""

from __future__ import annotations

import base64
import dataclasses
import functools
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from types import NoneType, UnionType
from typing import Any, NoReturn, get_args, get_origin, get_type_hints

from pyconsul_agent.api.durations import to_seconds

type Reader[T] = Callable[[Any], T]

ACRONYMS = {"id", "ttl", "dns", "pem", "wan"}


class FrozenDict[V](dict[str, V]):
    """An immutable, hashable dict. Use `{**original, "Key": value}` to create a modified copy."""

    __slots__ = ()

    def __hash__(self) -> int:  # type: ignore[override]  # a dict has none
        return hash(frozenset(self.items()))

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (dict(self),)

    def _raise_read_only(self, *arguments: object, **kwargs: object) -> NoReturn:
        raise TypeError("results are read-only: change a copy, such as dict(result)")

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _raise_read_only


Document = Mapping[str, Any]
"""A JSON object with Consul's field names, used for data that varies too much to have its own class.

Documents returned by the client are read-only, and contain tuples instead of lists.
"""


def frozen(value: Any) -> Any:
    """Return an immutable, hashable copy of decoded JSON."""
    if isinstance(value, Mapping):
        return FrozenDict({key: frozen(item) for key, item in value.items()})
    return tuple(map(frozen, value)) if isinstance(value, list | tuple) else value


def json_key(name: str) -> dict[str, str]:
    """Return dataclass field metadata that maps the field to the JSON key `name`."""
    return {"go": name}


def parser_for[T](kind: type[T]) -> Reader[T]:
    """Return a parser for a value of the given type."""
    return _reader(kind)


def optional_parser[T](kind: type[T]) -> Reader[T | None]:
    """Return a parser for a value of the given type that maps null to None."""
    return lambda value: None if value is None else _reader(kind)(value)


def list_parser[T](kind: type[T]) -> Reader[list[T]]:
    """Return a parser for a list of values of the given type."""
    return lambda values: list(map(_reader(kind), _require_type(list, values)))


def first_item_parser[T](kind: type[T]) -> Reader[T | None]:
    """Return a parser that extracts the first item of a list, or None if the list is empty."""
    return lambda values: next(iter(list_parser(kind)(values)), None)


def mapping_parser[T](kind: type[T]) -> Reader[Mapping[str, T]]:
    """Return a parser for a JSON object whose values have the given type."""
    return lambda values: FrozenDict({key: _reader(kind)(value) for key, value in _require_type(dict, values).items()})


def parse_document(value: Any) -> Document:
    """Parse a JSON object into a read-only mapping."""
    document: Document = frozen(_require_type(dict, value))
    return document


def parse_documents(values: Any) -> list[Document]:
    """Parse a list of JSON objects into read-only mappings."""
    return [parse_document(value) for value in _require_type(list, values)]


def parse_id(value: Any) -> str:
    """Extract the ID from an `{"ID": ...}` response."""
    return str(value["ID"])


def _require_type(kind: type[Any], value: Any) -> Any:
    if value is None:
        return kind()
    if not isinstance(value, kind):
        raise TypeError(f"{type(value).__name__} instead of {kind.__name__}")
    return value


def _parse_duration(value: int | str | None) -> timedelta:
    return timedelta(seconds=to_seconds(value or 0) if isinstance(value, str) else (value or 0) / 1e9)


_READER_CACHE: dict[Any, Reader[Any]] = {
    Any: frozen,
    str: functools.partial(_require_type, str),
    int: functools.partial(_require_type, int),
    bool: functools.partial(_require_type, bool),
    float: lambda value: float(value or 0),
    bytes: lambda value: base64.b64decode(value or ""),
    timedelta: _parse_duration,
}


def _reader(kind: Any) -> Reader[Any]:
    if kind not in _READER_CACHE:
        _READER_CACHE[kind] = _compile_reader(kind)
    return _READER_CACHE[kind]


def _compile_reader(kind: Any) -> Reader[Any]:
    origin = get_origin(kind)
    type_args = get_args(kind)
    if origin is UnionType:
        return optional_parser(next(argument for argument in type_args if argument is not NoneType))
    if origin is tuple:
        read: Reader[list[Any]] = list_parser(type_args[0])
        return lambda values: tuple(read(values))
    if origin is Mapping:
        mapping: Reader[Any] = mapping_parser(type_args[1])
        return mapping
    if hasattr(kind, "fromisoformat"):  # detect `datetime` by duck typing, because freezegun swaps the class
        return lambda text: datetime.fromisoformat(text)
    hints = get_type_hints(kind)
    plan = [(_go_name(field), _reader(hints[field.name])) for field in dataclasses.fields(kind)]

    def read_row(value: Any) -> Any:
        get_field = _require_type(dict, value).get
        return kind(*[read(get_field(name)) for name, read in plan])

    return read_row


def _go_name(field: dataclasses.Field[Any]) -> str:
    words = (word.upper() if word in ACRONYMS else word.title() for word in field.name.split("_"))
    return field.metadata.get("go") or "".join(words)
