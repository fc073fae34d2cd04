"""Records operations by generation: a set of keys that is used for some seconds, then checked and discarded.

This bounds memory use, keeps the search for a valid order short, and reports violations while the servers are still
running. Operations and faults are also written to a file as JSON lines.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pyconsul_agent.primitives.record import fields
from pyconsul_agent.sim.history import Operation

Calm = list[tuple[float, float]]


@dataclass(slots=True)
class Generation:
    """A set of keys that are used together. `last` is their state in consistent reads after all writes stopped."""

    number: int
    keys: list[str]
    operations: list[Operation] = field(default_factory=list)
    under_way: int = 0
    open: bool = True
    last: dict[str, tuple[str | None, int]] = field(default_factory=dict)
    seen: dict[str, int] = field(default_factory=dict)
    """The latest ModifyIndex that any client saw for each key. Other clients use it for check-and-set."""
    last_header: dict[str, int] = field(default_factory=dict)
    """The X-Consul-Index of each key's final read."""
    watchers: dict[int, str] = field(default_factory=dict)
    """Maps each watcher that has not yet seen the final state to what it saw instead."""

    def is_last(self, operation: Operation) -> bool:
        """Return whether a read shows the final state or a later one.

        A later state is possible because a write with an unknown outcome can take effect at any time.
        """
        last = self.last.get(operation.key)
        if last is None:
            return False
        return (operation.read, operation.index) == last or operation.header > self.last_header[operation.key]


class Recorder:
    """Writes the history file and counts the operations and their outcomes."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = path.open("w")
        self.operations = 0
        self.outcomes: dict[str, int] = {}
        self._begin = time.monotonic()

    def begin(self, generation: Generation, operation: Operation) -> None:
        """Record the start of an operation."""
        operation.number = self.operations
        self.operations += 1
        generation.operations.append(operation)
        generation.under_way += 1
        operation.begin = time.monotonic()

    def end(self, generation: Generation, operation: Operation) -> None:
        """Record an operation's final outcome."""
        generation.under_way -= 1
        self.outcomes[operation.outcome] = self.outcomes.get(operation.outcome, 0) + 1
        self._file.write(line(operation))

    def event(self, name: str, /, **details: Any) -> None:
        """Record an event, such as a fault."""
        self._file.write(json.dumps({"event": name, "at": round(time.monotonic(), 4), **details}) + "\n")
        self._file.flush()

    def close(self) -> None:
        self._file.close()


def line(operation: Operation) -> str:
    """Encode an operation as one line of JSON, omitting empty fields."""
    record = {
        name: value
        for name in (spec.name for spec in fields(Operation))
        if (value := getattr(operation, name)) not in ("", 0, None) or (name == "guard" and value == 0)
    }
    return json.dumps(record) + "\n"


def read_lines(lines: Iterable[str]) -> tuple[list[Operation], list[dict[str, Any]]]:
    """Parse a history file into (operations, events). Raises ValueError or TypeError for invalid input."""
    operations: list[Operation] = []
    events: list[dict[str, Any]] = []
    for text in lines:
        fields = json.loads(text)
        if "event" in fields:
            events.append(fields)
        else:
            operations.append(Operation(**{"number": 0, "worker": 0, **fields}))
    return operations, events
