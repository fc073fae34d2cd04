"""What every struct is made of: the field helper and the few Go types that Python has no equal for.

A struct field is declared once as `name: type = wire("GoName", default)`. The Go name is its spelling on the wire
(msgpack and, unless the JSON codec says otherwise, JSON); declaration order is Go's, which is the order of JSON.
Types and their zero values, as Go has them:

| annotation                     | Go                         | zero   |
|--------------------------------|----------------------------|--------|
| `str`                          | string (text)              | `""`   |
| `bytes`                        | string of any bytes (keys) | `b""`  |
| `bytes | None`                 | []byte, nil kept apart     | `None` |
| `int` / `float` / `bool`       | any integer / float64      | 0      |
| `Float32`                      | float32                    | 0      |
| `Duration`                     | time.Duration, nanoseconds | 0      |
| `GoTime`                       | time.Time                  | year 1 |
| `tuple[T, ...] | None`         | []T, nil kept apart        | `None` |
| `Mapping[str, T] | None`       | map[string]T, nil apart    | `None` |
| a struct / `struct | None`     | T / *T                     | T() / `None` |
| `Any`                          | interface{}                | `None` |

Files and HTTP bodies that users write are read into the same fields (`wire.mapstructure`, `wire.gojson_reader`). The
key in files is the attribute's name, the name in bodies is the Go name. Where that is not all, the field says so:

| metadata      | meaning                                                                                     |
|---------------|---------------------------------------------------------------------------------------------|
| `key="x"`     | the key in files is `x`; `""`: files cannot set the field                                   |
| `unset=x`     | the value of a key that is missing in a block of a file, if that is not the zero value      |
| `go_key=True` | files may use the Go name too                                                               |
| `alias="x"`   | config entries may use this older name too                                                  |
| `snake=True`  | bodies may use `key` and the attribute's name too, where the Go name is not given           |

Text from the wire that is not UTF-8 is carried by the `surrogateescape` error handler, so no byte is lost.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import Field, field, fields
from functools import cache
from importlib import import_module
from operator import attrgetter
from typing import Any, NewType, TypeVar, cast, dataclass_transform

from pyconsul_agent.records import compile_function, dataclass

Duration = NewType("Duration", int)
"""A span of time in whole nanoseconds, as Go's time.Duration travels."""

Float32 = NewType("Float32", float)
"""A number that travels in four bytes."""

NUMBER_POINTERS: tuple[Any, ...] = (int | None, Duration | None)
"""Optional numbers. Where empty fields are left out, a zero of these stays."""

ClassT = TypeVar("ClassT")

NANOSECONDS_PER_SECOND = 1_000_000_000
ZERO_TIME_UNIX_SECONDS = -62_135_596_800


def duration(seconds: float) -> Duration:
    """`seconds` as nanoseconds, rounded to the nearest."""
    return Duration(round(seconds * NANOSECONDS_PER_SECOND))


def seconds(value: int) -> float:
    """Nanoseconds as float seconds."""
    return value / NANOSECONDS_PER_SECOND


@dataclass_transform(frozen_default=True)
def _instant(cls: type[ClassT]) -> type[ClassT]:
    """A dataclass that is frozen to the type checker only, for the reason that `struct` gives."""
    return dataclass(slots=True, unsafe_hash=True)(cls)


@_instant
class GoTime:
    """An instant: unix seconds, nanoseconds within it, and the zone offset in minutes that Go writes (-1 is UTC).

    The default is Go's zero time, 0001-01-01T00:00:00Z.
    """

    unix_seconds: int = ZERO_TIME_UNIX_SECONDS
    nanoseconds: int = 0
    offset_minutes: int = -1

    @property
    def is_zero(self) -> bool:
        """Whether this is Go's zero time."""
        return self.unix_seconds == ZERO_TIME_UNIX_SECONDS and self.nanoseconds == 0


def instant(unix_ns: int) -> GoTime:
    """Nanoseconds since 1970 as an instant."""
    return GoTime(*divmod(unix_ns, NANOSECONDS_PER_SECOND))


def unix_ns(when: GoTime) -> int:
    """An instant as nanoseconds since 1970."""
    return when.unix_seconds * NANOSECONDS_PER_SECOND + when.nanoseconds


def wire(name: str, default: Any, **more: Any) -> Any:
    """Declare a struct field: its Go name, its zero value, and what codecs may want to know of it."""
    return field(default=default, metadata={"wire": name, **more})


def later(name: str, default: Any, **more: Any) -> Any:
    """Declare a field that Consul 1.10 does not have: it is neither sent nor shown while it has its zero value."""
    return wire(name, default, json_omit=True, omit_zero=True, own=True, **more)


@dataclass_transform(frozen_default=True, kw_only_default=True, field_specifiers=(wire, later))
def struct(cls: type[ClassT]) -> type[ClassT]:
    """A frozen, slotted, keyword-only dataclass.

    That it is frozen is checked by the type checker, not at run time: an instance of a real frozen dataclass costs
    twice as much (every field goes through `object.__setattr__`). Structs are hashable because they never change.
    """
    return _with_shared_methods(dataclass(slots=True, kw_only=True, repr=False, eq=False)(cls))


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def record(cls: type[ClassT]) -> type[ClassT]:
    """As `struct`, with positional fields."""
    return _with_shared_methods(dataclass(slots=True, repr=False, eq=False)(cls))


def _with_shared_methods(cls: type[ClassT]) -> type[ClassT]:
    made: Any = cls
    made.__repr__, made.__eq__, made.__hash__ = _shown, _equal, _hashed
    return cls


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def value(cls: type[ClassT]) -> type[ClassT]:
    """As `record`, for what is compared by identity."""
    return dataclass(slots=True, eq=False)(cls)


def written_if(field_: Field[Any], hint: Any, mark: str) -> str:
    """For compiled codecs: the condition on `value` under which a field is written; empty if it always is."""
    if field_.metadata.get("omit_true"):
        return f"value.{field_.name} is not True"
    if not field_.metadata.get(mark):
        return ""
    empty_counts = hint in NUMBER_POINTERS or field_.metadata.get("keep_empty")
    return f"value.{field_.name} is not None" if empty_counts else f"value.{field_.name}"


def fill(new: Any, **fields_: Any) -> None:
    """Set fields of a struct that was just made and that nobody else has seen; a third of the time of `replace`."""
    for name, item in fields_.items():
        setattr(new, name, item)


def changed(old: ClassT, **fields_: Any) -> ClassT:
    """`dataclasses.replace` for a struct on the path of every request, in a fifth of its time."""
    kind: Any = type(old)
    new: ClassT = _copier(kind)(old)
    for name, item in fields_.items():
        setattr(new, name, item)
    return new


def converted(source: Any, form: type[ClassT], **fields_: Any) -> ClassT:
    """A struct of type `form` with `fields_`, and else with the fields of `source` that have the same names."""
    kind: Any = type(source)
    new: ClassT = _converter(kind, cast(type, form))(source)
    fill(new, **fields_)
    return new


@cache
def _converter(kind: type, form: type) -> Callable[[Any], Any]:
    known = {each.name for each in fields(kind)}
    shared = ", ".join(f"{each.name}=source.{each.name}" for each in fields(form) if each.name in known)
    return compile_function("source", [f"return form({shared})"], {"form": form})


@cache
def _copier(kind: type) -> Callable[[Any], Any]:
    lines = ["made = new(kind)", *(f"made.{each.name} = old.{each.name}" for each in fields(kind)), "return made"]
    return compile_function("old", lines, {"new": object.__new__, "kind": kind})


@cache
def _values(kind: type, *left_out: str) -> Callable[[Any], Any]:
    """What reads the fields of a struct, as something that compares and hashes as they do."""
    names = [each.name for each in fields(kind) if each.name not in left_out]
    return attrgetter(*names) if names else lambda value: ()


def equal_but_for_indexes(one: ClassT, other: ClassT) -> bool:
    """Whether two rows differ in nothing but their raft indexes (nil and empty maps are different)."""
    kind: Any = type(one)
    values = _values(kind, "create_index", "modify_index")
    return bool(values(one) == values(other))


def _equal(self: Any, other: object) -> Any:
    if type(self) is not type(other):
        return NotImplemented
    kind: Any = type(self)
    values = _values(kind)
    return values(self) == values(other)


def _hashed(self: Any) -> int:
    kind: Any = type(self)
    return hash(_values(kind)(self))


OWN_FORMS: set[type] = set()
"""Structs that travel as a raw string with msgpack of their own inside; `wire.config_entry` knows what is in it."""
OWN_FORMS_PLUGIN = "pyconsul_agent.wire.config_entry"
"""It is built on the general codec, which loads it by name when it first meets such a struct."""


def own_form(cls: type[ClassT]) -> type[ClassT]:
    """Mark a struct as one of `OWN_FORMS`."""
    OWN_FORMS.add(cls)
    return cls


SECRET_FIELDS = frozenset(
    {"token", "token_id", "secret_id", "bootstrap_secret", "bearer_token", "service_account_jwt", "signing_key"}
)
"""What no struct shows in its `repr`; other fields say so themselves, with `secret=True`."""


def _shown(self: Any) -> str:
    parts = []
    for each in fields(self):
        item = getattr(self, each.name)
        is_secret = each.name in SECRET_FIELDS or each.metadata.get("secret")
        parts.append(f"{each.name}=<hidden>" if is_secret and item else f"{each.name}={item!r}")
    return f"{type(self).__name__}({', '.join(parts)})"


@struct
class Open:
    """A struct that keeps the fields of later versions that it does not know, and sends them on unchanged."""

    unknown: Any = wire("", default=None, json_hidden=True, omit_zero=True, own=True, key="")
    """Their unpacked values by name; None unless one of them is set."""


class Deferred:
    """A module that only annotations name. It is imported when a codec first resolves them, not at the start."""

    def __init__(self, module: str) -> None:
        self._module = module

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # inspection, as by doctest
            raise AttributeError(name)
        return getattr(import_module(self._module), name)
