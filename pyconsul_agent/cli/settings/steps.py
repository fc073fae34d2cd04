"""The plan that `apply` executes: changes, the requests that perform them, and the errors that prevent them."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from pyconsul_agent.cli.diffs import printable

CREATE = "create"
UPDATE = "update"
DELETE = "delete"

KEY, ENTRY = "key", "config entry"
NAMES_SHOWN_MAX = 10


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
    replaced_index: int = 0
    """For a config entry, the index of the version that this change replaces."""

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
    """Errors about a missing write permission or consent. They block a real run, but not a dry run."""
    notes: list[str] = field(default_factory=list)
    lacks_permission: bool = False
    """Whether the token's permissions caused one of the errors or denials."""

    def deny(self, message: str, *, blocks_dry_run: bool) -> None:
        """Record that the token lacks a permission."""
        self.lacks_permission = True
        (self.errors if blocks_dry_run else self.denials).append(message)

    def record_unpruned(self, plural_noun: str, names: Iterable[str]) -> None:
        """Record the settings that `-prune` does not reach in a directory without a manifest."""
        if name_list := format_names(sorted(set(names))):
            self.notes.append(
                f"Not pruning these {plural_noun}, because no manifest says that the directory owns them: {name_list}"
            )

    @property
    def steps(self) -> list[Step]:
        """All steps, in the order in which they are performed."""
        return self.writes + self.deletions


def format_names(names: Sequence[str]) -> str:
    """Join the first names of a list for a message."""
    overflow = f" and {len(names) - NAMES_SHOWN_MAX} more" if len(names) > NAMES_SHOWN_MAX else ""
    return ", ".join(names[:NAMES_SHOWN_MAX]) + overflow


def encode_json_file(document: Any) -> bytes:
    """Serialize a document as JSON in the form used for export and comparison."""
    return f"{json.dumps(document, indent=2, ensure_ascii=False)}\n".encode(errors="backslashreplace")
