"""The result of recording one scenario, and the layout of the JSON files that store it."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

LEGACY_REASON = "Consul 1.11 removed the legacy ACL API"
CLOUD_LOOKUP = "provider="
CLOUD_LOOKUP_REASON = "it uses cloud auto-join, and the recorder never lets Consul query a cloud provider"


class CannotRecord(Exception):
    """A scenario cannot be recorded. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class Recording:
    """A new recording: its file, the text for that file, and how it differs from the stored one."""

    path: Path
    text: str
    differences: Sequence[str]
    skipped: Sequence[str] = ()
    """The parts that were not recorded, each with its reason. They keep their stored content."""


def read_scenario(path: Path) -> Any:
    """Read an HTTP or DNS scenario. Raises CannotRecord if it would make Consul query a cloud provider."""
    scenario = read_json(path)
    if CLOUD_LOOKUP in json.dumps(scenario):
        raise CannotRecord(CLOUD_LOOKUP_REASON)
    return scenario


def read_json(path: Path) -> Any:
    """Read a JSON file. Raises CannotRecord if it is malformed."""
    try:
        return json.loads(path.read_bytes())
    except ValueError as error:
        raise CannotRecord(f"{path} is not valid JSON: {error}") from error


def format_json(value: Any, width: int, depth: int = 0) -> str:
    """Format the content of an HTTP or DNS recording. A value that fits into `width` stays on one line."""
    one_line = json.dumps(value, ensure_ascii=False)
    if not isinstance(value, dict | list) or not value or depth + len(one_line) <= width:
        return one_line
    if isinstance(value, dict):
        opening, closing = "{}"
        items = [(f"{json.dumps(key, ensure_ascii=False)}: ", item) for key, item in value.items()]
    else:
        opening, closing = "[]"
        items = [("", item) for item in value]
    indent = " " * depth
    lines = ",\n".join(f"{indent} {label}{format_json(item, width, depth + 1)}" for label, item in items)
    return f"{opening}\n{lines}\n{indent}{closing}"
