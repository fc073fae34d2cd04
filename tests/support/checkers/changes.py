"""Checks I17: a journal reader ends up with the servers' state or receives 410, and never sees a forgotten value.

The reference is the state of the first server that applied each entry, read from its tables and not from a journal.
"""

from __future__ import annotations

import base64
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Mapping, Sequence
from itertools import groupby
from typing import Any

from pyconsul_agent.sim.history import Violation
from pyconsul_agent.state.store import Store

State = dict[tuple[str, ...], tuple[object, ...]]
Row = Mapping[str, Any]


def capture_state(store: Store) -> State:
    """Return the state of each key, node, instance and check, limited to the fields that the journal reports."""
    tables = store.tables
    state: State = {("node", row.node): (row.modify_index,) for row in tables.nodes.rows.values()}
    for entry in tables.kvs.rows.values():
        state["kv", entry.key.decode()] = (entry.modify_index, entry.flags, entry.session, entry.value or b"")
    for row in tables.services.rows.values():
        state["service", row.node, row.service.id] = (row.service.modify_index, row.service.service)
    for check in tables.checks.rows.values():
        state["check", check.node, check.check_id] = (check.status, check.service_name)
    return state


class States:
    """The state after each command, and the rows that readers were given for it."""

    def __init__(self) -> None:
        self._indexes: list[int] = []
        self._states: dict[int, State] = {}
        self._rows: dict[int, Sequence[Row]] = {}
        self._forgotten_indexes: dict[str, int] = {}
        self.may_lack_values: Callable[[Row], bool] = lambda row: False
        """Decides whether a row may lack its values because of its age, the size budget or damage."""

    def applied(self, index: int, store: Store) -> None:
        """Record that a server has applied the command at `index`."""
        if index not in self._states:
            insort(self._indexes, index)
            self._states[index] = capture_state(store)

    def first_from(self, index: int) -> int | None:
        """Return the index of the first command at or after `index`."""
        position = bisect_left(self._indexes, index)
        return self._indexes[position] if position < len(self._indexes) else None

    def between(self, after: int, through_index: int) -> list[tuple[int, State]]:
        """Return the states for the commands after index `after`, up to and including `through_index`."""
        indexes = self._indexes[bisect_right(self._indexes, after) : bisect_right(self._indexes, through_index)]
        return [(index, self._states[index]) for index in indexes]

    def forgot(self, key: str, index: int) -> None:
        """Record that all servers have confirmed forgetting the values of `key` up to `index`."""
        self._forgotten_indexes[key] = index

    def forgotten(self) -> dict[str, int]:
        """Return what is confirmed as forgotten so far. A request sent from now on must not see those values."""
        return dict(self._forgotten_indexes)

    def told(self, index: int, rows: Sequence[Row]) -> None:
        """Record and check the complete rows that a reader received for a commit. Raises Violation."""
        if (before := self._rows.setdefault(index, rows)) != rows:
            raise Violation(f"I17 an index means the same on every server: {index} is {before} and {rows}")


def check_forgotten(rows: Sequence[Row], is_forgotten: Callable[[Row], bool]) -> None:
    """Raises Violation if a row that is `is_forgotten` has a value."""
    for row in rows:
        if row["Kind"] == "kv" and (row["HasValue"] or "Value" in row or "Previous" in row) and is_forgotten(row):
            raise Violation(f"I17 no forgotten value is served: {row}")


def check_refused(status: int, body: bytes, description: str) -> None:
    """Raise Violation unless a position from a different history was rejected with 410."""
    if status != 410:
        raise Violation(f"I17 a position means one history: {description} got {status} {body[:200]!r}")


class Replica:
    """A reader that starts from the state at `index`. With `prefix`, it tracks only the keys under that prefix."""

    def __init__(self, states: States, index: int, prefix: str = "") -> None:
        self.index, self.history = index, ""
        self._states = states
        self._prefix = prefix
        self._state = self._part(states.between(index - 1, index)[0][1])

    def _part(self, state: State) -> State:
        prefix = self._prefix
        return {
            name: row for name, row in state.items() if not prefix or (name[0] == "kv" and name[1].startswith(prefix))
        }

    def take(self, answer: Row) -> None:
        """Apply a response that contains the changes after `self.index`, with values. Raises Violation."""
        indexes, through_index = [row["Index"] for row in answer["Changes"]], answer["Index"]
        if through_index < self.index or indexes != sorted(indexes):
            raise Violation(f"I17 changes are in order: after {self.index} come {indexes}, up to {through_index}")
        commits = {index: list(rows) for index, rows in groupby(answer["Changes"], lambda row: row["Index"])}
        for index, state in self._states.between(self.index, through_index):
            rows = [self._with_values(row, state) for row in commits.pop(index, [])]
            if not self._prefix:
                self._states.told(index, rows)
            for row in rows:
                self._apply(row)
            if self._state != (expected := self._part(state)):
                differences = sorted(self._state.items() ^ expected.items(), key=repr)
                raise Violation(
                    f"I17 a reader holds the servers' state: at {index}, after {rows}, differ {differences}"
                )
        if commits:
            raise Violation(
                f"I17 no change is repeated or invented: {commits} between {self.index} and {through_index}"
            )
        self.index, self.history = through_index, answer["History"]

    def _with_values(self, row: Row, state: State) -> Row:
        """Fill in the true values of a row that may lack them, so that the rest of the row is still checked."""
        if row["Kind"] != "kv" or row["HasValue"] or "Previous" in row or not self._states.may_lack_values(row):
            return row
        full_row, name = dict(row), ("kv", row["Key"])
        if row["Op"] == "set" and name in state:
            full_row |= {"HasValue": True, "Value": _text(state[name][3])}
        if before := self._state.get(name):
            full_row["Previous"] = {"Index": before[0], "Flags": before[1], "Value": _text(before[3])}
        return full_row

    def _apply(self, row: Row) -> None:
        kind = row["Kind"]
        name = (kind, *(row[field] for field in _NAMES[kind]))
        before = self._state.pop(name, None)
        if row["Op"] == "set":
            self._state[name] = _content(row)
        if before is None if row["Op"] == "delete" else kind != "check" and before == self._state[name]:
            raise Violation(f"I17 no change is repeated or invented: {row} meets {before}")
        if kind == "check" and row["PreviousStatus"] != (before[0] if before else ""):
            raise Violation(f"I17 a change tells what was before: {row} meets {before}")
        if kind == "kv" and _previous_version(row) != (before and (before[0], before[1], before[3])):
            raise Violation(f"I17 a change tells what was before: {row} meets {before}")


_NAMES = {"kv": ("Key",), "node": ("Node",), "service": ("Node", "ServiceID"), "check": ("Node", "CheckID")}


def _text(value: object) -> str:
    assert isinstance(value, bytes)
    return base64.b64encode(value).decode()


def _content(row: Row) -> tuple[object, ...]:
    if row["Kind"] == "kv":
        return row["Index"], row["Flags"], row["Session"], base64.b64decode(row["Value"])
    if row["Kind"] == "check":
        return row["Status"], row["ServiceName"]
    return (row["Index"], row["ServiceName"]) if row["Kind"] == "service" else (row["Index"],)


def _previous_version(row: Row) -> tuple[object, ...] | None:
    previous = row.get("Previous")
    return None if previous is None else (previous["Index"], previous["Flags"], base64.b64decode(previous["Value"]))
