"""Describes what takes up the state, for the quota's findings."""

from __future__ import annotations

from collections import Counter

from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.server.quota.growth import SMALL_TABLE_ROWS
from pyconsul_agent.state.row_sizes import key_size
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.structs.observations import UsageDescription
from pyconsul_agent.structs.slices import SLICE_ROWS, Steps

PREFIX_SEGMENTS = 2
PREFIX_CHARACTERS_MAX = 40
LISTED_PREFIXES_MAX = 3
WRITERS_MAX = 256


def prefix_of(key: bytes) -> str:
    """Return the first two directories of a key. All keys outside a directory share the empty prefix."""
    directories = key.split(b"/", PREFIX_SEGMENTS)[:-1]
    return b"".join(name + b"/" for name in directories).decode(errors="replace")[:PREFIX_CHARACTERS_MAX]


def size_text(size_bytes: int) -> str:
    """Format a size in MiB."""
    return f"{size_bytes / 2**20:.0f} MiB" if size_bytes >= 10 * 2**20 else f"{size_bytes / 2**20:.1f} MiB"


class Usage:
    """Remembers the last token that added to each prefix and table."""

    def __init__(self) -> None:
        self._last_writers: BoundedCache[tuple[bool, str], str] = BoundedCache(WRITERS_MAX)

    def record_write(self, target: bytes | str, actor: str) -> None:
        """Record a write to a key, or to the table with this name."""
        if actor:
            self._last_writers.put((True, prefix_of(target)) if isinstance(target, bytes) else (False, target), actor)

    def describe(self, tables: Tables) -> Steps[UsageDescription]:
        """Return a sentence that names the largest prefixes and the large tables, with their writers."""
        sizes: Counter[str] = Counter()
        for count, entry in enumerate(list(tables.kvs.rows.values()), 1):
            sizes[prefix_of(entry.key)] += key_size(entry)
            if count % SLICE_ROWS == 0:
                yield
        largest = sizes.most_common(LISTED_PREFIXES_MAX)
        parts = [
            f"{prefix or 'top-level keys'} ({size_text(size)}{self._describe_writer(True, prefix)})"
            for prefix, size in largest
        ]
        parts += [
            f"{table.name} ({len(table):,} rows, {size_text(table.size_bytes)}"
            f"{self._describe_writer(False, table.name)})"
            for table in (tables.nodes, tables.services, tables.checks, tables.sessions, tables.acl_tokens)
            if len(table) >= SMALL_TABLE_ROWS or table.size_bytes >= 2**20
        ]
        if not parts:
            return UsageDescription("The cluster stores little data.")
        key_prefixes = tuple(prefix for prefix, _ in largest if prefix)
        return UsageDescription(f"The largest data: {', '.join(parts)}.", key_prefixes)

    def _describe_writer(self, is_key: bool, name: str) -> str:
        actor = self._last_writers.get((is_key, name))
        return f", last written by {actor}" if actor else ""
