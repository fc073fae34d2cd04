"""`dataclasses.dataclass` for classes that are cheap to import: fields and methods are made at their first use.

The standard library compiles up to six functions for each class at once. For our 600 classes that was half of an
agent's start, and most are never made, compared or shown. The results are dataclasses: `fields` and `replace` work.
Classes that users of the Python API see are made by the standard library.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, FrozenInstanceError, field, fields
from types import MethodType
from typing import Any, TypeVar, dataclass_transform

ClassT = TypeVar("ClassT")


@dataclass_transform(field_specifiers=(field,))
def dataclass(
    *,
    frozen: bool = False,
    slots: bool = False,
    kw_only: bool = False,
    eq: bool = True,
    repr: bool = True,
    unsafe_hash: bool = False,
) -> Callable[[type[ClassT]], type[ClassT]]:
    """The options mean what they do in the standard library."""

    def decorate(given: type[ClassT]) -> type[ClassT]:
        cls: Any = given
        if slots:
            cls = _with_slots(given)
            cls.__dataclass_fields__ = _Fields(cls, dict(vars(given)), kw_only)
            cls.__dataclass_params__ = _SAMPLE.__dataclass_params__
            positional = (*getattr(cls, "__match_args__", ()), *(() if kw_only else cls.__slots__))
            cls.__match_args__ = positional  # type: ignore[misc]  # mypy wants it in the body of a class
        else:
            cls.__doc__ = cls.__doc__ or cls.__name__  # or one is made of the signature, slowly
            dataclasses.dataclass(cls, init=False, repr=False, eq=False, kw_only=kw_only)
        methods: dict[str, Any] = {"__init__": _Init(cls, "__init__", _frozen_init if frozen else _init)}
        if repr:
            methods["__repr__"] = _shown
        if eq:
            methods["__eq__"] = _Compiled(cls, "__eq__", _equality)
            methods["__hash__"] = _Compiled(cls, "__hash__", _hash) if frozen or unsafe_hash else None
        if frozen:
            methods |= {"__setattr__": _refuse, "__delattr__": _refuse, "__setstate__": _set_state}
        for name, method in methods.items():
            if vars(cls).get(name) is None:
                setattr(cls, name, method)
        made: type[ClassT] = cls
        return made

    return decorate


def _with_slots(given: Any) -> Any:
    """The class again, with a slot in place of each field's default."""
    own = _annotated(given)
    inherited = {name for base in given.__mro__[1:] for name in vars(base).get("__slots__", ())}
    body = {name: item for name, item in vars(given).items() if name not in own and name not in _NOT_WITH_SLOTS}
    body["__qualname__"], body["__slots__"] = given.__qualname__, tuple(name for name in own if name not in inherited)
    return type(given)(given.__name__, given.__bases__, body)


_NOT_WITH_SLOTS = ("__dict__", "__weakref__")
_SAMPLE: Any = dataclasses.make_dataclass(
    "Sample", ["sample"], namespace={"__doc__": "-"}, init=False, repr=False, eq=False
)


def _annotated(cls: Any) -> dict[str, Any]:
    return {name: hint for name, hint in cls.__annotations__.items() if "ClassVar[" not in str(hint)}


class _Fields:
    """Stands for `__dataclass_fields__` until somebody looks it up. `defaults` are those of the class's own fields."""

    def __init__(self, cls: Any, defaults: Mapping[str, Any], kw_only: bool) -> None:
        self._cls, self._defaults, self._kw_only = cls, defaults, kw_only

    def __get__(self, instance: object, owner: type | None = None) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for base in reversed(self._cls.__mro__[1:]):
            found |= getattr(base, "__dataclass_fields__", {})
        for name, hint in _annotated(self._cls).items():
            given = self._defaults.get(name, MISSING)
            each: Any = given if isinstance(given, dataclasses.Field) else field(default=given)
            found[name] = each
            each.name, each.type, each.kw_only = name, hint, self._kw_only
            each._field_type = _SAMPLE.__dataclass_fields__["sample"]._field_type  # what `fields` tells a field by
        self._cls.__dataclass_fields__ = found
        return found


def compile_function(parameters: str, lines: Sequence[str], names: dict[str, Any]) -> Callable[..., Any]:
    """A function with these lines and global names, for codecs that spell out the fields of our own structs."""
    exec("\n    ".join([f"def function({parameters}):", *lines]), names)  # noqa: S102 - no text of users is in it
    function: Callable[..., Any] = names["function"]
    return function


class _Compiled:
    """Stands for a method until somebody looks it up, then puts the method in its own place."""

    def __init__(self, cls: Any, name: str, source_of: Callable[[Any], str]) -> None:
        self._cls, self._name, self._source_of = cls, name, source_of

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        cls = self._cls
        names: dict[str, Any] = {"_set": object.__setattr__, "_missing": MISSING}
        for each in fields(cls):
            names[f"_default_{each.name}"], names[f"_factory_{each.name}"] = each.default, each.default_factory
        exec(f"def {self._name}{self._source_of(cls)}", names)  # noqa: S102 - of the names of our own fields
        method = names[self._name]
        method.__qualname__ = f"{cls.__qualname__}.{self._name}"
        setattr(cls, self._name, method)
        return method.__get__(instance, owner)


class _Init(_Compiled):
    """Makes the first instances without compiled code: of most classes, a start makes only one or two."""

    _uncompiled = 16  # cost as much as compiling does

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if instance is None or self._uncompiled <= 0:
            return super().__get__(instance, owner)
        self._uncompiled -= 1
        return MethodType(self._fill, instance)

    def _fill(self, instance: Any, /, *positional: Any, **named: Any) -> None:
        known, left, unused = fields(self._cls), list(positional), dict(named)
        values = [
            left.pop(0) if left and each.init and not each.kw_only
            else unused.pop(each.name, each.default) if each.init else each.default
            for each in known
        ]  # fmt: skip
        pairs: list[tuple[Any, Any]] = list(zip(known, values, strict=True))
        if left or unused or any(value is each.default_factory is MISSING for each, value in pairs):
            super().__get__(instance)(*positional, **named)  # too many or too few: Python has the error's text
            return
        for each, value in pairs:
            object.__setattr__(instance, each.name, each.default_factory() if value is MISSING else value)
        if hasattr(self._cls, "__post_init__"):
            instance.__post_init__()


def _init(cls: Any, assignment: str = "self.{0} = {1}") -> str:
    positional, lines = ["self"], []
    named: list[str] = []
    for each in fields(cls):
        name = parameter = value = each.name
        if each.default_factory is not MISSING:
            parameter += "=_missing"
            value = f"_factory_{name}()" + (f" if {name} is _missing else {name}" if each.init else "")
        elif each.default is not MISSING:
            parameter += f"=_default_{name}"
            value = name if each.init else f"_default_{name}"
        elif not each.init:
            continue
        if each.init:
            (named if each.kw_only else positional).append(parameter)
        lines.append(assignment.format(name, value))
    lines.append("self.__post_init__()" if hasattr(cls, "__post_init__") else "pass")
    return f"({', '.join([*positional, '*', *named] if named else positional)}): {'; '.join(lines)}"


def _frozen_init(cls: Any) -> str:
    return _init(cls, "_set(self, {0!r}, {1})")


def _compared(cls: Any, of: str) -> str:
    return f"({''.join(f'{of}.{each.name},' for each in fields(cls) if each.compare)})"


def _equality(cls: Any) -> str:
    equal = f"{_compared(cls, 'self')} == {_compared(cls, 'other')}"
    return f"(self, other): return {equal} if other.__class__ is self.__class__ else NotImplemented"


def _hash(cls: Any) -> str:
    return f"(self): return hash({_compared(cls, 'self')})"


def _shown(self: Any) -> str:
    parts = [f"{each.name}={getattr(self, each.name)!r}" for each in fields(self) if each.repr]
    return f"{type(self).__qualname__}({', '.join(parts)})"


def _refuse(self: object, name: str, value: object = None) -> None:
    raise FrozenInstanceError(f"cannot assign to field {name!r}")


def _set_state(self: object, state: Any) -> None:
    """For `copy` and `pickle`: the state is a dict of attributes, or a pair of that and one of slots."""
    for part in state if isinstance(state, tuple) else (state,):
        for name, value in (part or {}).items():
            object.__setattr__(self, name, value)
