"""The entries of the agent's cache, with the rules for freshness, expiry and size. Performs no I/O.

The rules are those of Consul 1.10. Entries that are refreshed in the background are always fresh; others are fresh for
the caller's `max-age`. An unused entry expires after three days. Unlike in Consul, the number of entries and their
estimated size are bounded, because any client can create entries by varying its requests. The least recently used entry
is evicted first.
"""

from __future__ import annotations

import enum
import random
from collections import OrderedDict
from collections.abc import Callable, Hashable, Mapping

from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.primitives.rate import TokenBucket
from pyconsul_agent.primitives.record import MutableRecord, Record, field, fields, is_record
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.requests import IndexedServices, QueryMeta, QueryOptions
from pyconsul_agent.wire.msgpack import encode

LAST_GET_TTL_S = 72 * 3600.0
CACHE_ENTRIES_MAX = 2048
"""The maximum number of entries. Each refreshed entry also holds a blocking query open on a server."""
EVICTED_INDEXES_MAX = 4 * CACHE_ENTRIES_MAX
"""How many evicted entries' indexes are kept. A cache that is too small evicts more entries than it holds."""
IN_USE_S = 600.0
"""An entry counts as in use for this long after a request, which is the longest wait of a blocking query."""
BYTES_PER_ENTRY = 14 * 1024
"""The measured overhead of an entry, excluding its value: its key, its task and its pending RPC."""
BYTES_PER_ENCODED_BYTE = 4
"""The memory used by a value (measured: 2) and its JSON, per byte of its wire encoding."""
SIZE_SAMPLE_ROWS = 8
"""The number of rows that are sampled to estimate the size of a longer list."""
BACKOFF_FAILURES_MIN = 3
BACKOFF_MAX_S = 60.0
_META_FIELDS = frozenset(spec.name for spec in fields(QueryMeta))


class CacheLimits(Record):
    """The `cache` block: each entry's fetch rate and burst, and the number of entries."""

    entry_fetch_rate: float = float("inf")
    entry_fetch_max_burst: int = 2
    entries_max: int = CACHE_ENTRIES_MAX


DEFAULT_LIMITS = CacheLimits()


class LastRendering:
    """The most recent serialization of a value, shared by all requests for the same format."""

    __slots__ = ("_body", "_format")

    def __init__(self) -> None:
        self._format: Hashable = None
        self._body: bytes | None = None

    def get(self, format_key: Hashable, render: Callable[[], bytes]) -> bytes:
        """Return the memoized result of `render`, which must depend only on the value and `format_key`."""
        if self._body is None or format_key != self._format:
            self._format, self._body = format_key, render()
        return self._body


class Access(enum.Enum):
    """What a server says to the query as an RPC. A subscription delivers an empty list instead of a denial."""

    ALLOWED = enum.auto()
    DENIED = enum.auto()
    UNKNOWN = enum.auto()
    """A server's rate limit has refused the RPC."""


class CacheEntry(MutableRecord, eq=False):
    """One cached reply. `value` is meaningless until `valid` is set. `error`, if set, is newer than the value."""

    key: bytes
    refreshed: bool
    fetch_limit: TokenBucket
    used_at: float
    value: object = None
    rendering: LastRendering = field(default_factory=LastRendering)
    valid: bool = False
    index: int = 0
    highest_index: int = 0
    """The highest index seen, which exceeds `index` after a recovery, or a restore that did not raise the indexes.

    A client that blocks on an index up to this one then holds an obsolete reply.
    """
    awaited_index: int = 0
    """The index that callers had before the entry was evicted, until it is reached or the leader has responded."""
    corrections: int = 0
    """How often the rows have changed without a higher index. That also ends the wait of a blocking query."""
    access: Access = Access.ALLOWED
    weight: int = BYTES_PER_ENTRY
    error: ConsulError | None = None
    fetched_at: float = 0.0
    lost_contact_at: float | None = None
    failures: int = 0
    gone: bool = False

    def age_s(self, now: float) -> float:
        """Return the value's age. A refreshed value ages only while its refresh is failing."""
        start_time = self.lost_contact_at if self.refreshed else self.fetched_at
        return 0.0 if start_time is None else max(0.0, now - start_time)

    def is_in_use(self, now: float) -> bool:
        """Return whether a caller has requested the entry recently, or may still be waiting for it."""
        return now - self.used_at < IN_USE_S

    def has_lost(self, index: int) -> bool:
        """Return whether this index was served earlier, and the leader has since reported a lower one."""
        return self.valid and not self.awaited_index and self.index < index <= self.highest_index

    def has_rows_of(self, reply: object) -> bool:
        """Return whether the value equals this reply, apart from the index and the other query metadata."""
        return self.valid and _rows(self.value) == _rows(reply)

    def satisfies(self, options: QueryOptions, now: float, *, first: bool) -> bool:
        """Return whether the value satisfies the request. `first` is False once the caller has waited for a fetch."""
        if not self.valid:
            return False
        if self.refreshed:
            return not 0 < options.min_query_index >= self.index
        if options.must_revalidate if first else self.error is not None:
            # compat: when a revalidation fails, Consul 1.10 silently returns the old value.
            return False
        return not 0 < options.max_age < (now - self.fetched_at) * 1e9

    def allows_stale_on_error(self, options: QueryOptions, now: float) -> bool:
        """Return whether the old value may be served after a failed fetch (`stale-if-error`)."""
        return self.valid and self.age_s(now) < seconds(options.stale_if_error)

    def backoff_s(self, rng: random.Random) -> float:
        """Return how long to delay the next refresh after consecutive failures."""
        if self.failures <= BACKOFF_FAILURES_MIN:
            return 0.0
        wait = backoff_s(self.failures - BACKOFF_FAILURES_MIN, 1.0, BACKOFF_MAX_S)
        return wait * (1.0 + rng.random())


class CacheTable:
    """The cache entries by key, least recently used first. `on_overflow` is called when one in use is evicted."""

    def __init__(
        self, limits: CacheLimits, budget: CacheBudget, on_overflow: Callable[[], None] = lambda: None
    ) -> None:
        self._on_overflow = on_overflow
        self._budget = budget
        self._limits = limits
        self._entries: OrderedDict[bytes, CacheEntry] = OrderedDict()
        self._highest_indexes = BoundedCache[bytes, int](EVICTED_INDEXES_MAX)
        """The highest index of each evicted entry, kept in case the entry is recreated.

        This is needed because a snapshot restore can also cause an eviction.
        """
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._entries)

    def set_rate_limit(self, rate: float, burst: int) -> None:
        """Apply new fetch rate limits after a reload."""
        old_limits = self._limits
        self._limits = CacheLimits(rate, burst, old_limits.entries_max)

    def find(self, key: bytes, now: float) -> CacheEntry | None:
        """Return the entry for `key`, if any, and mark it as recently used."""
        entry = self._entries.get(key)
        if entry is not None:
            entry.used_at = now
            self._entries.move_to_end(key)
        return entry

    def add(self, key: bytes, now: float, *, is_refreshed: bool) -> tuple[CacheEntry, list[CacheEntry]]:
        """Add an entry without a value. Return it, and the entries that were evicted to make room."""
        fetch_limit = TokenBucket(self._limits.entry_fetch_rate, self._limits.entry_fetch_max_burst, now)
        entry = CacheEntry(key, is_refreshed, fetch_limit, now)
        entry.highest_index = entry.awaited_index = self._highest_indexes.pop(key, 0)
        self._entries[key] = entry
        self._add_bytes(entry.weight)
        return entry, self._evict_entries(now)

    def store_value(self, entry: CacheEntry, value: object, index: int, now: float) -> list[CacheEntry]:
        """Store a fetched value. Return the evicted entries, which may include this one."""
        if entry.refreshed and entry.valid and index <= entry.index and not entry.has_rows_of(value):
            entry.corrections += 1
        entry.value = value
        entry.valid = True
        entry.index = max(index, 1)
        entry.highest_index = max(entry.highest_index, entry.index)
        entry.rendering = LastRendering()
        entry.error = None
        entry.lost_contact_at = None
        entry.fetched_at = now
        # An index of 0 means that nothing was ever written. An immediate retry would not block, so back off.
        entry.failures = 0 if index > 0 or not entry.refreshed else entry.failures + 1
        weight = BYTES_PER_ENTRY + BYTES_PER_ENCODED_BYTE * estimate_encoded_size(value)
        if not entry.gone:
            self._add_bytes(weight - entry.weight)
            entry.weight = weight
        return self._evict_entries(now)

    def record_failure(self, entry: CacheEntry, error: ConsulError, now: float) -> None:
        """Record a failed fetch. The value is kept and starts to age."""
        entry.error = error
        entry.failures += 1
        if entry.lost_contact_at is None:
            entry.lost_contact_at = now

    def drop(self, entry: CacheEntry) -> None:
        """Remove an entry from the table."""
        if not entry.gone:
            entry.gone = True
            self._add_bytes(-entry.weight)
            del self._entries[entry.key]
            if entry.highest_index:
                self._highest_indexes.put(entry.key, entry.highest_index)

    def note_served_index(self, key: bytes, index: int) -> None:
        """Record the index of a reply that a caller has fetched itself, because its entry was evicted."""
        entry = self._entries.get(key)
        if entry is None:
            self._highest_indexes.put(key, max(self._highest_indexes.get(key) or 0, index))
        elif index > entry.highest_index:
            entry.highest_index = entry.awaited_index = index

    def expire(self, now: float) -> list[CacheEntry]:
        """Remove and return the entries that have not been used for `LAST_GET_TTL_S`."""
        expired_entries: list[CacheEntry] = []
        for entry in self._entries.values():
            if now - entry.used_at < LAST_GET_TTL_S:
                break
            expired_entries.append(entry)
        for entry in expired_entries:
            self.drop(entry)
        return expired_entries

    def _add_bytes(self, size: int) -> None:
        self.size_bytes += size
        self._budget.add_replies(size)

    def _evict_entries(self, now: float) -> list[CacheEntry]:
        evicted_entries = self.expire(now)
        while len(self._entries) > self._limits.entries_max or self.size_bytes > self._budget.replies_bytes_max:
            oldest_entry = next(iter(self._entries.values()))
            self.drop(oldest_entry)
            evicted_entries.append(oldest_entry)
            if oldest_entry.is_in_use(now):
                self._on_overflow()
        return evicted_entries

    def fetch_delay_s(self, entry: CacheEntry, now: float) -> float:
        """Return how long `entry_fetch_rate` delays a fetch. 0.0 means that it may start and has been counted."""
        rate = self._limits.entry_fetch_rate
        entry.fetch_limit.set_limits(rate, self._limits.entry_fetch_max_burst, now)  # a reload may have changed them
        if entry.fetch_limit.take(now):
            return 0.0
        return entry.fetch_limit.wait_s(1.0) if rate > 0 else BACKOFF_MAX_S


def _rows(reply: object) -> object:
    """Return the content of a reply without its query metadata."""
    if not isinstance(reply, QueryMeta):
        return reply
    if isinstance(reply, IndexedServices):  # compat: Consul lists a service's tags in random order
        return {name: frozenset(tags or ()) for name, tags in (reply.services or {}).items()}
    return [getattr(reply, spec.name) or None for spec in fields(reply) if spec.name not in _META_FIELDS]


def estimate_encoded_size(value: object) -> int:
    """Estimate the size of `value` on the wire."""
    if is_record(value):
        return sum(estimate_encoded_size(getattr(value, spec.name)) for spec in fields(value))
    if isinstance(value, Mapping):
        value = tuple(value.items())
    if not isinstance(value, (tuple, list)) or len(value) <= SIZE_SAMPLE_ROWS:
        return len(encode(value))
    sample = value[:: len(value) // SIZE_SAMPLE_ROWS][:SIZE_SAMPLE_ROWS]
    return len(encode(sample)) * len(value) // SIZE_SAMPLE_ROWS
