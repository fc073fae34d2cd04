"""The one reader of Consul's JSON into frozen dataclasses. Go leaves zero values out or writes null: both read as zero.

A field `service_id` is read from `ServiceID`; `go("Name")` names another source. The annotation says how: text, number,
base64 for `bytes`, `timedelta`, `datetime`, a tuple, a mapping, another row, or `Any` for a frozen copy.
"""

from __future__ import annotations

import base64
import dataclasses
import functools
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from types import NoneType, UnionType
from typing import Any, NoReturn, TypeVar, get_args, get_origin, get_type_hints

from pyconsul_agent.api.durations import seconds_of

T = TypeVar("T")
V = TypeVar("V")
Reader = Callable[[Any], T]

ACRONYMS = {"id", "ttl", "dns", "pem", "wan"}


class FrozenDict(dict[str, V]):
    """A dict that cannot be changed and can be hashed. `{**it, "Key": value}` makes a changed copy."""

    __slots__ = ()

    def __hash__(self) -> int:  # type: ignore[override]  # a dict has none
        return hash(frozenset(self.items()))

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (dict(self),)

    def _refuse(self, *arguments: object, **named: object) -> NoReturn:
        raise TypeError("results are read-only: change a copy, such as dict(result)")

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse


Document = Mapping[str, Any]
"""JSON with Consul's own names, for what has too many forms for a class. As a result it is frozen, with tuples."""


def frozen(value: Any) -> Any:
    """A hashable copy of decoded JSON."""
    if isinstance(value, Mapping):
        return FrozenDict({key: frozen(inner) for key, inner in value.items()})
    return tuple(map(frozen, value)) if isinstance(value, list | tuple) else value


def go(name: str) -> dict[str, str]:
    """The metadata of a field that is read from `name`."""
    return {"go": name}


def one(kind: type[T]) -> Reader[T]:
    """The reader of a value of this type."""
    return _reader(kind)


def optional(kind: type[T]) -> Reader[T | None]:
    """The same, with None for null."""
    return lambda value: None if value is None else _reader(kind)(value)


def many(kind: type[T]) -> Reader[list[T]]:
    """The reader of a list."""
    return lambda values: list(map(_reader(kind), _expect(list, values)))


def first(kind: type[T]) -> Reader[T | None]:
    """The reader of a list that has one row or none."""
    return lambda values: next(iter(many(kind)(values)), None)


def by_name(kind: type[T]) -> Reader[Mapping[str, T]]:
    """The reader of a JSON object whose values are of this type."""
    return lambda values: FrozenDict({key: _reader(kind)(value) for key, value in _expect(dict, values).items()})


def document(value: Any) -> Document:
    """The reader of a JSON object as it is."""
    found: Document = frozen(_expect(dict, value))
    return found


def documents(values: Any) -> list[Document]:
    """The reader of a list of them."""
    return [document(value) for value in _expect(list, values)]


def id_of(value: Any) -> str:
    """The reader of `{"ID": ...}`."""
    return str(value["ID"])


def _expect(kind: type[Any], value: Any) -> Any:
    if value is None:
        return kind()
    if not isinstance(value, kind):
        raise TypeError(f"{type(value).__name__} instead of {kind.__name__}")
    return value


def _duration(value: int | str | None) -> timedelta:
    return timedelta(seconds=seconds_of(value or 0) if isinstance(value, str) else (value or 0) / 1e9)


_READERS: dict[Any, Reader[Any]] = {
    Any: frozen,
    str: functools.partial(_expect, str),
    int: functools.partial(_expect, int),
    bool: functools.partial(_expect, bool),
    float: lambda value: float(value or 0),
    bytes: lambda value: base64.b64decode(value or ""),
    timedelta: _duration,
}


def _reader(kind: Any) -> Reader[Any]:
    if kind not in _READERS:
        _READERS[kind] = _compiled(kind)
    return _READERS[kind]


def _compiled(kind: Any) -> Reader[Any]:
    origin, inner = get_origin(kind), get_args(kind)
    if origin is UnionType:
        return optional(next(each for each in inner if each is not NoneType))
    if origin is tuple:
        read: Reader[list[Any]] = many(inner[0])
        return lambda values: tuple(read(values))
    if origin is Mapping:
        mapping: Reader[Any] = by_name(inner[1])
        return mapping
    if hasattr(kind, "fromisoformat"):  # `datetime`, which under freezegun is another class from moment to moment
        return lambda text: datetime.fromisoformat(text)
    hints = get_type_hints(kind)
    plan = [(_go_name(field), _reader(hints[field.name])) for field in dataclasses.fields(kind)]

    def read_row(value: Any) -> Any:
        get = _expect(dict, value).get
        return kind(*[read(get(name)) for name, read in plan])

    return read_row


def _go_name(field: dataclasses.Field[Any]) -> str:
    words = (word.upper() if word in ACRONYMS else word.title() for word in field.name.split("_"))
    return field.metadata.get("go") or "".join(words)
