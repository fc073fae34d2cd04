"""The data type for entries in the key-value store.

Keys are bytes: Consul compares and orders them bytewise and they may be any bytes.
"""

from __future__ import annotations

from collections.abc import Collection

from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.slices import HoldsValue


class DirEntry(GoStruct, HoldsValue):
    """A key with its value. `session` holds its lock, and `lock_index` counts the acquisitions."""

    lock_index: int = wire("LockIndex", default=0)
    key: bytes = wire("Key", default=b"")
    flags: int = wire("Flags", default=0)
    value: bytes | None = wire("Value", default=None)
    session: str = wire("Session", default="", json_omit=True)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


def common_prefix[Key: (str, bytes)](keys: Collection[Key]) -> Key:
    """Return the longest prefix of all the keys, of which there must be at least one.

    >>> common_prefix(["app/color", "app/count", "app/co"])
    'app/co'
    """
    first_key = min(keys)
    last_key = max(keys)
    for position in range(len(first_key)):
        if first_key[position] != last_key[position]:
            return first_key[:position]
    return first_key
