"""An LRU cache with a TTL for tokens, policies and roles. The caller supplies the current time."""

from __future__ import annotations

from pyconsul_agent.primitives.bounded import BoundedCache

CACHE_ENTRIES_MAX = 8192


class RowCache[ValueT]:
    """An LRU cache of rows by key. Missing rows are never cached."""

    def __init__(self, ttl_s: float, entries_max: int = CACHE_ENTRIES_MAX) -> None:
        self._ttl_s = ttl_s
        self._entries = BoundedCache[str, tuple[ValueT, float]](entries_max)

    def get(self, key: str) -> ValueT | None:
        """Return the cached value regardless of its age, or None."""
        entry = self._entries.get(key)
        return None if entry is None else entry[0]

    def get_fresh(self, key: str, now: float) -> ValueT | None:
        """Return the cached value if it has not expired, or None."""
        entry = self._entries.get(key)
        if entry is None or entry[1] <= now:
            return None
        self._entries.move_to_end(key)
        return entry[0]

    def put(self, key: str, value: ValueT, now: float, ttl_s: float | None = None) -> None:
        """Cache a value. `ttl_s` overrides the default TTL."""
        self._entries.put(key, (value, now + (self._ttl_s if ttl_s is None else ttl_s)))

    def forget(self, key: str) -> None:
        """Remove a row from the cache."""
        self._entries.pop(key, None)

    def clear(self) -> None:
        """Remove all rows from the cache."""
        self._entries.clear()
