"""`Record`, the base class of the package's data: a frozen `msgspec.Struct`.

msgspec serves as a kind of class, not as a codec: it defines classes and makes, copies and compares instances in C.
This module adds what it lacks, metadata on fields and secrets that stay out of `repr`. Classes that users of the Python
API see, and those of modules that must load without other packages, are standard dataclasses.

>>> class Login(Record):
...     user: str
...     password: str = field(default="", repr=False)
>>> replace(Login("ann", "secret"), user="bob")
Login(user='bob', password=<hidden>)
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, dataclass_transform

import msgspec
from msgspec.structs import asdict, force_setattr

if TYPE_CHECKING:  # the same call, whose keywords mypy checks against the fields
    from dataclasses import replace
else:
    from msgspec.structs import replace

__all__ = ["Field", "MutableRecord", "Record", "asdict", "field", "fields", "fill", "is_record", "replace"]

SECRET_FIELDS = frozenset(
    {"token", "token_id", "secret_id", "bootstrap_secret", "bearer_token", "service_account_jwt", "signing_key"}
)
"""Names of fields whose values no `repr` shows. Other fields say so themselves, with `repr=False`."""


class Field(msgspec.Struct, frozen=True):
    """The declaration of a field. `type` is its annotation as text; `default` is `msgspec.NODEFAULT` without one."""

    default: Any
    default_factory: Callable[[], Any] | None = None
    repr: bool = True
    metadata: Mapping[str, Any] = {}
    name: str = ""
    type: Any = ""


def field(
    *,
    default: Any = msgspec.NODEFAULT,
    default_factory: Callable[[], Any] | None = None,
    repr: bool = True,
    metadata: Mapping[str, Any] | None = None,
) -> Any:
    """Declare a field of a record. The arguments mean what they do in `dataclasses.field`."""
    return Field(default, default_factory, repr, metadata or {})


class _RecordType(msgspec.StructMeta):
    """Keeps the declarations of fields, gives msgspec their defaults, and lets subclasses inherit `kw_only`."""

    def __new__(cls, name: str, bases: tuple[type, ...], body: dict[str, Any], **options: Any) -> Any:
        declared: dict[str, Field] = {}
        for base in reversed(bases):
            declared |= getattr(base, "_declared", {})
        for key, hint in body.get("__annotations__", {}).items():
            if "ClassVar[" in str(hint):
                continue
            given = body.get(key, msgspec.NODEFAULT)
            declared[key] = each = replace(given if isinstance(given, Field) else Field(given), name=key, type=hint)
            if each.default_factory is not None:
                body[key] = msgspec.field(default_factory=each.default_factory)
            elif isinstance(given, Field):
                body[key] = msgspec.field(default=each.default)
        options.setdefault("kw_only", any(getattr(base, "_kw_only", False) for base in bases))
        body |= {"_declared": declared, "_kw_only": options["kw_only"]}
        return super().__new__(cls, name, bases, body, **options)


def _shown(record: object) -> str:
    parts = []
    for each in fields(record):
        item = getattr(record, each.name)
        is_hidden = (not each.repr or each.name in SECRET_FIELDS) and item
        parts.append(f"{each.name}=<hidden>" if is_hidden else f"{each.name}={item!r}")
    return f"{type(record).__name__}({', '.join(parts)})"


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
class Record(msgspec.Struct, metaclass=_RecordType, frozen=True):
    """A frozen record. Subclasses take msgspec's options: `kw_only=True`, and `eq=False` to compare by identity."""

    __repr__ = _shown


@dataclass_transform(field_specifiers=(field,))
class MutableRecord(msgspec.Struct, metaclass=_RecordType):
    """A record whose fields can be assigned to, for the state of one owner."""

    __repr__ = _shown


def fields(record: Any) -> tuple[Field, ...]:
    """The fields of a record or of its class, inherited ones first."""
    return tuple(record._declared.values())


def is_record(item: object) -> bool:
    """Whether this is a record or the class of one."""
    return isinstance(item if isinstance(item, type) else type(item), _RecordType)


def fill(new: Any, **values: Any) -> None:
    """Set fields of a frozen record that was just made, and that nobody else has seen."""
    for name, item in values.items():
        force_setattr(new, name, item)
