"""The memory that rows take, as the storage quota counts it.

A size depends only on the row's content, so every server arrives at the same total. The constants are measured, and
tests/unit/state/test_row_sizes.py compares the results with real allocations.
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct
from msgspec.structs import astuple

from pyconsul_agent.structs.kv import DirEntry

KEY_OVERHEAD_BYTES = 280
ROW_OVERHEAD_BYTES = 200
"""A row's primary key and its index entries."""
OBJECT_BYTES = 48
REFERENCE_BYTES = 8


def key_size(entry: DirEntry) -> int:
    """Return the size of a KV entry. Locking the key does not change it."""
    return KEY_OVERHEAD_BYTES + len(entry.key) + len(entry.value or b"")


def row_size(row: object) -> int:
    """Return the size of any other row."""
    size = ROW_OVERHEAD_BYTES
    values: list[Any] = [row]
    for value in values:  # each container appends its items
        kind = type(value)
        if kind is str or kind is bytes:
            size += OBJECT_BYTES + len(value)
            continue
        if kind is tuple or kind is list:
            items = value
        elif kind is dict:
            items = (*value, *value.values())
        elif isinstance(value, Struct):
            items = astuple(value)
        else:
            continue
        size += OBJECT_BYTES + REFERENCE_BYTES * len(items)
        values += filter(None, items)
    return size
