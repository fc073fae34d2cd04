"""Detects nested splitters whose header modifiers make a Consul 1.16.4 server panic when it applies the entry.

Consul merges one split's modifiers into the other's, and panics if the target has no `Add` or `Set` map.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from pyconsul_agent.state.schema import Tables
from pyconsul_agent.state.table import fold, join
from pyconsul_agent.structs.config_kinds import SERVICE_SPLITTER
from pyconsul_agent.structs.config_options import HTTPHeaderModifiers
from pyconsul_agent.structs.config_routing import ServiceSplit, ServiceSplitterConfigEntry


def unmergeable_splitters(tables: Tables, entry: ServiceSplitterConfigEntry) -> str | None:
    """Return the names of two splitters that Consul could not merge after this write, or None."""
    stored_splitters = tables.config_entries.scan(join(fold(SERVICE_SPLITTER), b""))
    splitters = {
        fold(other_entry.name): other_entry
        for other_entry in (*stored_splitters, entry)
        if isinstance(other_entry, ServiceSplitterConfigEntry)
    }
    for splitter in splitters.values():
        for outer_split in splitter.splits or ():
            if outer_split.request_headers is None and outer_split.response_headers is None:
                continue
            for name, inner_split in _nested_splits(splitters, splitter.name, outer_split):
                if _lacks_header_map(outer_split.request_headers, inner_split.request_headers) or _lacks_header_map(
                    inner_split.response_headers, outer_split.response_headers
                ):
                    return f'"{splitter.name}" and "{name}"'
    return None


def _nested_splits(
    splitters: Mapping[bytes, ServiceSplitterConfigEntry], owner: str, split: ServiceSplit
) -> Iterator[tuple[str, ServiceSplit]]:
    """Yield the splits nested below a split, each with the name of its splitter."""
    seen_names = {fold(owner)}
    stack = [split]
    while stack:
        current = stack.pop()
        name = fold(current.service)
        if not current.service_subset and name not in seen_names and (splitter := splitters.get(name)) is not None:
            seen_names.add(name)
            stack += splitter.splits or ()
            yield from ((splitter.name, inner_split) for inner_split in splitter.splits or ())


def _lacks_header_map(base: HTTPHeaderModifiers | None, overrides: HTTPHeaderModifiers | None) -> bool:
    if base is None or overrides is None or not (base.add or base.set or base.remove):
        return False
    return bool((overrides.add and not base.add) or (overrides.set and not base.set))
