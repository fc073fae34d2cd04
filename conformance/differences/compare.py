"""Finds the differences between two replies, and classifies them independently of object names."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from conformance.differences.families import SERVICES
from conformance.differences.messages import Json, Reply, Request

GRAVE = ("crash", "status", "state")
"""The kinds of harm that leave the agents in different states, so that the write must be undone."""
NEIGHBORS = (".Upstreams", ".Downstreams")
"""The fields that list a service's neighbors in its topology."""


@dataclass(frozen=True)
class Difference:
    """One difference between the agents. `read` is None if it is in the response to a write.

    | harm | |
    |---|---|
    | crash | an agent exited or hung |
    | deadlock | Consul hung in a restore, which is only counted |
    | state | the stored rows differ |
    | status | a write returns a different status |
    | answer | the responses differ although the rows are equal |
    | text | the error messages differ |
    | index | servers in the same cluster return a different X-Consul-Index |
    | watch, cache | our blocking query or cached read misses a change, and Consul's does not |
    | shared | Consul's misses it too, which is only counted |
    """

    harm: str
    where: str
    ours: Any
    real: Any
    read: Request | None = None
    diagnosis: str = field(default="", compare=False)
    """The pyconsul server's own diagnosis when its rows differ from a Consul server's in the same cluster."""
    instances: Sequence[Json] = field(default=(), compare=False)
    """The instances that Consul lists for the read's token, if the read is one of `pair.DERIVED`."""
    rows: tuple[Any, Any] = field(default=(None, None), compare=False)
    """Our innermost object that contains the difference, and Consul's."""

    @property
    def may_be_delay(self) -> bool:
        """Whether the difference might disappear with more time."""
        return self.harm in ("watch", "cache") or bool(self.read and (self.read.is_local or self.read.is_imported))

    @property
    def kind(self) -> str:
        return " ".join(filter(None, [f"{self.harm}:", self.read.route if self.read else "", self.where]))


def unequal(ours: Any, real: Any, path: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Find the paths at which two JSON values differ, with object names removed from the paths."""
    return (found[:3] for found in _unequal_in_rows(ours, real, path, (None, None)))


def _unequal_in_rows(ours: Any, real: Any, path: str, rows: tuple[Any, Any]) -> Iterator[tuple[str, Any, Any, Any]]:
    if ours == real:
        return
    if isinstance(ours, dict) and isinstance(real, dict):
        for key in real | ours:
            name = key if re.fullmatch("[A-Z][A-Za-z]+", key) and key.lower() not in SERVICES else "*"
            yield from _unequal_in_rows(
                ours.get(key, "<absent>"), real.get(key, "<absent>"), f"{path}.{name}", (ours, real)
            )
    elif not (isinstance(ours, list) and isinstance(real, list)):
        yield path, ours, real, rows
    elif path in NEIGHBORS:
        yield from ((*found, rows) for found in _unequal_neighbors(ours, real, path))
    elif len(ours) != len(real) or (path == ".Errors" and _failed_op_indexes(ours) != _failed_op_indexes(real)):
        yield f"{path} rows", [row for row in ours if row not in real], [row for row in real if row not in ours], rows
    elif all(row in real for row in ours) and all(row in ours for row in real):
        yield f"{path} order", ours, real, rows
    else:
        for our_item, other in zip(ours, real, strict=True):
            yield from _unequal_in_rows(our_item, other, path, rows)


def _failed_op_indexes(errors: list[Json]) -> list[int]:
    """Return the positions of a transaction's failed operations."""
    return [error["OpIndex"] for error in errors]


def _unequal_neighbors(ours: list[Any], real: list[Any], path: str) -> Iterator[tuple[str, Any, Any]]:
    """Compare topology lists by service name. A differing service is reported whole, so exceptions can identify it."""
    our_rows, real_rows = ({row["Name"]: row for row in side} for side in (ours, real))
    for name in sorted(our_rows | real_rows):
        if name not in our_rows or name not in real_rows:
            yield f"{path} rows", our_rows.get(name), real_rows.get(name)
        else:
            places = dict.fromkeys(field_path for field_path, _, _ in unequal(our_rows[name], real_rows[name], path))
            yield from ((field_path, our_rows[name], real_rows[name]) for field_path in places)


def error_summary(error: Any) -> str:
    """Return the start of an error message, with object names removed."""
    text = error if isinstance(error, str) else json.dumps(error).partition('"What": "')[2].replace('\\"', '"')
    text = text.replace("rpc error making call: ", "")
    return " ".join(re.findall(r"[A-Za-z]{3,}", re.sub(r"""\"[^"]*"|'[^']*'|<.*?>""", "", text))[:7])


def compare(ours: Reply, real: Reply, read: Request | None) -> list[Difference]:
    """Find all differences between two replies."""
    harm = "state" if read and read.stored else "answer"
    if ours.status != real.status:
        location = (
            f"{ours.status} for {real.status} {error_summary(max(ours, real, key=lambda reply: reply.status).body)}"
        )
        return [Difference(harm if read else "status", location, ours.body, real.body, read)]
    differences = []
    is_health = bool(read and read.path.startswith("/v1/agent/health/"))  # its 429 and 503 are no errors
    for location, our_value, other, rows in _unequal_in_rows(ours.body, real.body, "", (None, None)):
        is_text = isinstance(other, str) and real.status >= 400 and not is_health
        location = (
            error_summary(other)
            if is_text
            else location.strip() or f"{json.dumps(our_value)[:5]} for {json.dumps(other)[:5]}"
        )
        differences.append(Difference("text" if is_text else harm, location, our_value, other, read, rows=rows))
    return differences
