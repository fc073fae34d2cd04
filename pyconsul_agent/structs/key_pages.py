"""The request and reply of paginated KV listings. Consul has no such call."""

from __future__ import annotations

from pyconsul_agent.structs.base import wire
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.requests import KeyListRequest, QueryMeta

PAGE_SIZE_MAX = 1_000_000


class KeyPageRequest(KeyListRequest):
    """A request for at most `limit` (0 means all) names or entries that sort after `after`."""

    names_only: bool = wire("NamesOnly", default=False)
    after: bytes = wire("After", default=b"")
    limit: int = wire("Limit", default=0)


class KeyPage(QueryMeta):
    """One page of a KV listing. Either `entries` or `keys` is set."""

    entries: tuple[DirEntry, ...] | None = wire("Entries", default=None)
    keys: tuple[str, ...] | None = wire("Keys", default=None)
