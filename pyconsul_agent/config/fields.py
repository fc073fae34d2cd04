"""The functions that declare the fields of `config.options`, one for each kind of value that a key may hold."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypedDict, Unpack

from pyconsul_agent.primitives.record import field

Raw = Mapping[str, Any]
"""A decoded configuration block, mapping lowercase keys to strings, numbers, booleans, lists and nested blocks."""

EMPTY_MAPPING: Mapping[str, Any] = frozendict()


class FieldOptions(TypedDict, total=False):
    """The attributes that an option may declare in addition to its default."""

    key: str
    """The key in configuration files, if it differs from the field's name."""
    debug: str
    """The option's name in the `DebugConfig` of `/v1/agent/self`."""
    reloads: bool
    """True if a reload applies changes to this option."""


def _option(kind: str, default: Any, options: FieldOptions) -> Any:
    metadata = {"kind": kind, "key": "", **options}
    return field(default=default, metadata=metadata, repr=kind != "blocks")  # watch blocks may contain tokens


def text(default: str = "", **options: Unpack[FieldOptions]) -> str:
    """Declare a string."""
    return _option("text", default, options)  # type: ignore[no-any-return]


def secret(**options: Unpack[FieldOptions]) -> str:
    """Declare a secret string, which is omitted from `repr`."""
    declaration: str = field(default="", metadata={"kind": "text", "key": "", **options}, repr=False)
    return declaration


def flag(default: bool = False, **options: Unpack[FieldOptions]) -> bool:
    """Declare a boolean."""
    return _option("flag", default, options)  # type: ignore[no-any-return]


def tristate(**options: Unpack[FieldOptions]) -> bool | None:
    """Declare a boolean whose default depends on other options and is set by `validate`."""
    return _option("flag", None, options)  # type: ignore[no-any-return]


def integer(default: int = 0, **options: Unpack[FieldOptions]) -> int:
    """Declare an integer."""
    return _option("integer", default, options)  # type: ignore[no-any-return]


def optional_integer(**options: Unpack[FieldOptions]) -> int | None:
    """Declare an integer that is None unless it is set."""
    return _option("integer", None, options)  # type: ignore[no-any-return]


def number(default: float = 0.0, **options: Unpack[FieldOptions]) -> float:
    """Declare a floating-point number."""
    return _option("number", default, options)  # type: ignore[no-any-return]


def duration(default: float = 0.0, **options: Unpack[FieldOptions]) -> float:
    """Declare a duration in seconds, written in files as a Go duration string."""
    return _option("duration", default, options)  # type: ignore[no-any-return]


def texts(default: tuple[str, ...] = (), **options: Unpack[FieldOptions]) -> tuple[str, ...]:
    """Declare a list of strings."""
    return _option("texts", default, options)  # type: ignore[no-any-return]


def optional_texts(**options: Unpack[FieldOptions]) -> tuple[str, ...] | None:
    """Declare a list of strings that is None unless it is set."""
    return _option("texts", None, options)  # type: ignore[no-any-return]


def text_map(**options: Unpack[FieldOptions]) -> Mapping[str, str]:
    """Declare a map of strings."""
    return _option("text_map", EMPTY_MAPPING, options)  # type: ignore[no-any-return]


def secret_map(**options: Unpack[FieldOptions]) -> Mapping[str, str]:
    """Declare a map of secret strings, which is omitted from `repr`."""
    metadata = {"kind": "text_map", "key": "", **options}
    declaration: Mapping[str, str] = field(default=EMPTY_MAPPING, metadata=metadata, repr=False)
    return declaration


def duration_map(**options: Unpack[FieldOptions]) -> Mapping[str, float]:
    """Declare a map of durations in seconds."""
    return _option("duration_map", EMPTY_MAPPING, options)  # type: ignore[no-any-return]


def blocks(**options: Unpack[FieldOptions]) -> tuple[Raw, ...]:
    """Declare a list of blocks that another package interprets, such as watches."""
    return _option("blocks", (), options)  # type: ignore[no-any-return]


def definitions[T](definition_type: type[T], **options: Unpack[FieldOptions]) -> tuple[T, ...]:
    """Declare a list of blocks that are decoded as `definition_type`."""
    declaration: tuple[T, ...] = field(
        default=(), metadata={"kind": "blocks", "key": "", "form": definition_type, **options}
    )
    return declaration


def block(**options: Unpack[FieldOptions]) -> Raw:
    """Declare a block that another package interprets."""
    return _option("block", EMPTY_MAPPING, options)  # type: ignore[no-any-return]


def derived(default: Any, **options: Unpack[FieldOptions]) -> Any:
    """Declare a computed field, which has no key in configuration files."""
    return _option("derived", default, options)


def section(default: Any, **options: Unpack[FieldOptions]) -> Any:
    """Declare a nested block with its own keys."""
    return _option("section", default, options)


def sections[T](element_type: type[T], **options: Unpack[FieldOptions]) -> tuple[T, ...]:
    """Declare a list of blocks that each have the keys of `element_type`."""
    declaration: tuple[T, ...] = field(
        default=(), metadata={"kind": "blocks", "key": "", "element": element_type, **options}
    )
    return declaration
