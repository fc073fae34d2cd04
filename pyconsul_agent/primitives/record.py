"""`Record`, the base class for the package's data types: a frozen `msgspec.Struct`.

msgspec creates, copies and compares instances in C, and `wire.typed_decoding` uses it to decode them. This module
adds field metadata and hides secrets from `repr`. The public Python API, and modules that must load without
third-party packages, use standard dataclasses instead.

>>> class Login(Record):
...     user: str
...     password: str = field(default="", repr=False)
>>> replace(Login("ann", "secret"), user="bob")
Login(user='bob', password=<hidden>)
"""

from __future__ import annotations

import annotationlib
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, dataclass_transform

import msgspec
from msgspec.structs import asdict, force_setattr

if TYPE_CHECKING:  # the same call, whose keywords mypy checks against the fields
    from dataclasses import replace
else:
    from msgspec.structs import replace

__all__ = ["Field", "MutableRecord", "Record", "asdict", "field", "fields", "is_record", "replace", "set_frozen_fields"]

SECRET_FIELDS = frozenset(
    {"token", "token_id", "secret_id", "bootstrap_secret", "bearer_token", "service_account_jwt", "signing_key"}
)
"""Field names whose values are always hidden from `repr`. Other fields can be hidden with `repr=False`."""


class Field(msgspec.Struct, frozen=True):
    """A field declaration. `default` is `msgspec.NODEFAULT` if it has none. `get_type_hints` has its type."""

    default: Any
    default_factory: Callable[[], Any] | None = None
    repr: bool = True
    metadata: Mapping[str, Any] = {}
    name: str = ""


def field(
    *,
    default: Any = msgspec.NODEFAULT,
    default_factory: Callable[[], Any] | None = None,
    repr: bool = True,
    metadata: Mapping[str, Any] | None = None,
) -> Any:
    """Declare a record field. The arguments have the same meaning as in `dataclasses.field`."""
    return Field(default, default_factory, repr, metadata or {})


def _annotations_of(body: dict[str, Any]) -> Mapping[str, Any]:
    """Return the annotations in the namespace of a class that is being defined.

    The namespace has a function that computes them, unless the class's module imports `annotations` from `__future__`.
    """
    if "__annotations__" not in body:
        annotate = annotationlib.get_annotate_from_class_namespace(body)
        if annotate is not None:
            return annotationlib.call_annotate_function(annotate, annotationlib.Format.FORWARDREF)
    annotations: Mapping[str, Any] = body.get("__annotations__", {})
    return annotations


class _RecordType(msgspec.StructMeta):
    """A metaclass that stores field declarations, passes their defaults to msgspec, and makes `kw_only` inheritable."""

    def __new__(cls, name: str, bases: tuple[type, ...], body: dict[str, Any], **options: Any) -> Any:
        declared_fields: dict[str, Field] = {}
        for base in reversed(bases):
            declared_fields |= getattr(base, "_declared", {})
        for key, hint in _annotations_of(body).items():
            if "ClassVar[" in str(hint):
                continue
            default = body.get(key, msgspec.NODEFAULT)
            if not isinstance(default, Field):
                declared_fields[key] = Field(default, name=key)
                continue
            declared_fields[key] = replace(default, name=key)
            if default.default_factory is None:
                body[key] = msgspec.field(default=default.default, name=default.metadata.get("wire"))
            else:
                body[key] = msgspec.field(default_factory=default.default_factory, name=default.metadata.get("wire"))
        options.setdefault("kw_only", any(getattr(base, "_kw_only", False) for base in bases))
        body |= {"_declared": declared_fields, "_kw_only": options["kw_only"]}
        return super().__new__(cls, name, bases, body, **options)


def _record_repr(record: object) -> str:
    parts = []
    for spec in fields(record):
        item = getattr(record, spec.name)
        is_hidden = (not spec.repr or spec.name in SECRET_FIELDS) and item
        parts.append(f"{spec.name}=<hidden>" if is_hidden else f"{spec.name}={item!r}")
    return f"{type(record).__name__}({', '.join(parts)})"


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
class Record(msgspec.Struct, metaclass=_RecordType, frozen=True):
    """A frozen record. Subclasses take msgspec's options: `kw_only=True`, and `eq=False` to compare by identity."""

    __repr__ = _record_repr


@dataclass_transform(field_specifiers=(field,))
class MutableRecord(msgspec.Struct, metaclass=_RecordType):
    """A record whose fields can be reassigned, intended for state that has a single owner."""

    __repr__ = _record_repr


def fields(record: Any) -> tuple[Field, ...]:
    """Return the fields of a record or record class, starting with inherited fields."""
    return tuple(record._declared.values())


def is_record(item: object) -> bool:
    """Return whether `item` is a record or a record class."""
    return isinstance(item if isinstance(item, type) else type(item), _RecordType)


def set_frozen_fields(record: Any, **values: Any) -> None:
    """Set fields on a newly created frozen record that has not been shared yet."""
    for name, item in values.items():
        force_setattr(record, name, item)
