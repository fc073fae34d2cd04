"""A bounded cache that evicts its oldest entry or, if it is read through `get_and_touch`, its least recently used
entry.
"""

from __future__ import annotations

from collections import OrderedDict


class BoundedCache[KeyT, ValueT](OrderedDict[KeyT, ValueT]):
    """A dict that `put` limits to `entries_max` entries. `get` and `in` are inherited, so they add no overhead."""

    def __init__(self, entries_max: int) -> None:
        super().__init__()
        self._entries_max = entries_max

    def put(self, key: KeyT, value: ValueT) -> ValueT:
        """Store `value` as the newest entry, and return it."""
        self[key] = value
        self.move_to_end(key)
        if len(self) > self._entries_max:
            self.popitem(last=False)
        return value

    def get_and_touch(self, key: KeyT) -> ValueT | None:
        """Return the value for `key` and mark it as most recently used. Returns None if the key is missing."""
        value = self.get(key)
        if value is not None:
            self.move_to_end(key)
        return value
