"""Shrinks a sequence to fewer and smaller requests that still reproduce a difference."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

from conformance.differences.messages import Request

REQUIRED_KEYS = {
    "Verb",
    "Kind",
    "Name",
    "Node",
    "Address",
    "Service",
    "Check",
    "CheckID",
    "Key",
    "Action",
    "LockDelay",
    "TTL",
    "Interval",
    "name",
    "ttl",
    "tcp",
    "interval",
}
"""Fields that are never removed, because the request would just be rejected or a lock would block."""


def _is_needed(value: dict[str, Any], key: str) -> bool:
    """Return whether a field must be kept. A sidecar without its TTL check would be probed at a random time."""
    return isinstance(value[key], str) or "Verb" in value or (key == "Check" and "TTL" in (value[key] or ()))


def smaller(value: Any) -> Iterator[Any]:
    """Yield copies of the value with one field or item removed, at any depth."""
    if isinstance(value, dict):
        removable_keys = [
            key for key in value if len(value) > 1 and not (key in REQUIRED_KEYS and _is_needed(value, key))
        ]
        yield from ({k: v for k, v in value.items() if k != key} for key in removable_keys)
        yield from (value | {key: reduced} for key in value for reduced in smaller(value[key]))
    elif isinstance(value, list):
        yield from (value[:index] + value[index + 1 :] for index in range(len(value)))
        yield from (
            [*value[:index], reduced, *value[index + 1 :]]
            for index in range(len(value))
            for reduced in smaller(value[index])
        )


def shrink(steps: list[Request], shows: Callable[[list[Request]], object]) -> list[Request]:
    """Remove steps and fields for as long as the last step still shows the difference."""
    size = len(steps) // 2
    while size:
        for index in reversed(range(0, len(steps) - 1, size)):
            if shows(candidate := steps[:index] + steps[min(index + size, len(steps) - 1) :]):
                steps = candidate
        size = min(size, len(steps)) // 2
    for index in reversed(range(len(steps))):
        skip = 0
        while skip < len(bodies := list(smaller(steps[index].body))):
            if shows(candidate := [*steps[:index], replace(steps[index], body=bodies[skip]), *steps[index + 1 :]]):
                steps, skip = candidate, max(0, skip - 1)  # a field that is now the only one is no longer a candidate
            else:
                skip += 1
    for index in reversed(range(len(steps) - 1)):
        if shows(candidate := steps[:index] + steps[index + 1 :]):
            steps = candidate
    return steps
