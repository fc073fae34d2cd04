"""The plan that `apply` executes: changes, the requests that perform them, and the errors that prevent them."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from pyconsul_agent.cli.diffs import printable

CREATE, UPDATE, DELETE = "create", "update", "delete"


class Conflict(Exception):
    """Raised when a setting changed after it was read. The message names the setting."""


@dataclass(frozen=True)
class Change:
    """A change to one setting. `old` and `new` are the two sides of its diff."""

    action: str
    kind: str
    name: str
    old: bytes = b""
    new: bytes = b""
    note: str = ""

    def __str__(self) -> str:
        return f"{self.kind} {printable(self.name)}"


@dataclass(frozen=True)
class Step:
    """One request, which makes all of its changes or none. `perform` raises APIError or Conflict."""

    changes: Sequence[Change]
    perform: Callable[[], None]


@dataclass
class Plan:
    """The ordered steps to apply. `deletions` are performed after all `writes`."""

    writes: list[Step] = field(default_factory=list)
    deletions: list[Step] = field(default_factory=list)
    unchanged: int = 0
    errors: list[str] = field(default_factory=list)
    denials: list[str] = field(default_factory=list)
    """Errors about missing write permissions. They block a real run, but not a dry run."""
    notes: list[str] = field(default_factory=list)

    @property
    def steps(self) -> list[Step]:
        """All steps, in the order in which they are performed."""
        return self.writes + self.deletions


def json_file(document: Any) -> bytes:
    """Serialize a document as JSON in the form used for export and comparison."""
    return f"{json.dumps(document, indent=2, ensure_ascii=False)}\n".encode(errors="backslashreplace")
