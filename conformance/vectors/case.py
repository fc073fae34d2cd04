"""Generic building blocks for vector checks: named cases, and skips for messages that are not implemented."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

DEFAULT_FOLDER = Path(__file__).resolve().parents[1] / "vectors"
SHOWN_CHARACTERS = 400


class Mismatch(AssertionError):
    """pyconsul's result differs from the recording."""


@dataclass(frozen=True)
class Case:
    """A named check. `check` returns if everything matches, and raises otherwise."""

    name: str
    check: Callable[[], None]


@dataclass(frozen=True)
class Skip:
    """A vector that cannot be compared because `message` is not implemented."""

    name: str
    message: str


def assert_same(ours: object, recorded: object, what: str = "value") -> None:
    """Raise Mismatch unless both are equal."""
    if ours != recorded:
        raise Mismatch(f"{what}: ours is {short(ours)}, recorded is {short(recorded)}")


def assert_true(condition: object, what: str) -> None:
    """Raise Mismatch unless `condition` is true."""
    if not condition:
        raise Mismatch(what)


def short(value: object) -> str:
    """Abbreviate a value for use in an error message."""
    text = value.hex() if isinstance(value, bytes) else repr(value)
    return text if len(text) <= SHOWN_CHARACTERS else f"{text[:SHOWN_CHARACTERS]}... ({len(text)} characters)"


def load(folder: Path, name: str) -> Any:
    """Load the JSON file `name`, given without its extension, from a vector directory."""
    return json.loads((folder / f"{name}.json").read_text())


def entry_data(value: dict[str, Any] | None) -> bytes | None:
    """Return a recorded log entry's data, expanding a run-length description if necessary."""
    if value is None:
        return None
    if "hex" in value:
        return bytes.fromhex(value["hex"])
    fill = bytes([value["fill_byte"]]) * value["fill_count"]
    return bytes.fromhex(value["prefix_hex"]) + fill + bytes.fromhex(value["suffix_hex"])
