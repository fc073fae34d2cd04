"""The functions that declare the fields of `config.options`, one for each kind of value that a key may hold."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, TypedDict, TypeVar, Unpack

from pyconsul_agent.record import field

T = TypeVar("T")

Raw = Mapping[str, Any]
"""A decoded block of a file: lower-case keys to text, numbers, booleans, lists and further blocks."""

EMPTY: Mapping[str, Any] = MappingProxyType({})


class FieldOptions(TypedDict, total=False):
    """What an option may say besides its default."""

    key: str
    """In files, if that is not its name."""
    debug: str
    """Its name in the `DebugConfig` of `/v1/agent/self`."""
    reloads: bool
    """A reload takes it over."""


def _option(kind: str, default: Any, more: FieldOptions) -> Any:
    metadata = {"kind": kind, "key": "", **more}
    if default is EMPTY:
        return field(default_factory=lambda: EMPTY, metadata=metadata)
    return field(default=default, metadata=metadata, repr=kind != "blocks")  # those of watches may hold tokens


def text(default: str = "", **more: Unpack[FieldOptions]) -> str:
    """A string."""
    return _option("text", default, more)  # type: ignore[no-any-return]


def secret(**more: Unpack[FieldOptions]) -> str:
    """Declare a string that no `repr` shows."""
    declared: str = field(default="", metadata={"kind": "text", "key": "", **more}, repr=False)
    return declared


def flag(default: bool = False, **more: Unpack[FieldOptions]) -> bool:
    """A boolean."""
    return _option("flag", default, more)  # type: ignore[no-any-return]


def tristate(**more: Unpack[FieldOptions]) -> bool | None:
    """A boolean whose default depends on the others; `validate` decides it."""
    return _option("flag", None, more)  # type: ignore[no-any-return]


def integer(default: int = 0, **more: Unpack[FieldOptions]) -> int:
    """A whole number."""
    return _option("integer", default, more)  # type: ignore[no-any-return]


def optional_integer(**more: Unpack[FieldOptions]) -> int | None:
    """A whole number that is None unless it is set."""
    return _option("integer", None, more)  # type: ignore[no-any-return]


def number(default: float = 0.0, **more: Unpack[FieldOptions]) -> float:
    """A number."""
    return _option("number", default, more)  # type: ignore[no-any-return]


def duration(default: float = 0.0, **more: Unpack[FieldOptions]) -> float:
    """Seconds; a Go duration text in files."""
    return _option("duration", default, more)  # type: ignore[no-any-return]


def texts(default: tuple[str, ...] = (), **more: Unpack[FieldOptions]) -> tuple[str, ...]:
    """A list of strings."""
    return _option("texts", default, more)  # type: ignore[no-any-return]


def optional_texts(**more: Unpack[FieldOptions]) -> tuple[str, ...] | None:
    """A list of strings that is None unless it is set."""
    return _option("texts", None, more)  # type: ignore[no-any-return]


def text_map(**more: Unpack[FieldOptions]) -> Mapping[str, str]:
    """A map of strings."""
    return _option("text_map", EMPTY, more)  # type: ignore[no-any-return]


def duration_map(**more: Unpack[FieldOptions]) -> Mapping[str, float]:
    """A map of durations, seconds."""
    return _option("duration_map", EMPTY, more)  # type: ignore[no-any-return]


def blocks(**more: Unpack[FieldOptions]) -> tuple[Raw, ...]:
    """A list of blocks that another package interprets (watches)."""
    return _option("blocks", (), more)  # type: ignore[no-any-return]


def definitions(form: type[T], **more: Unpack[FieldOptions]) -> tuple[T, ...]:
    """A list of blocks that are read as `form`."""
    declared: tuple[T, ...] = field(default=(), metadata={"kind": "blocks", "key": "", "form": form, **more})
    return declared


def block(**more: Unpack[FieldOptions]) -> Raw:
    """A block that another package interprets."""
    return _option("block", EMPTY, more)  # type: ignore[no-any-return]


def derived(default: Any) -> Any:
    """Not a key of files."""
    return _option("derived", default, {})


def section(default: Any, **more: Unpack[FieldOptions]) -> Any:
    """A block with keys of its own."""
    return _option("section", default, more)
