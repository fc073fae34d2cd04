"""Pagination of KV listings with `?keys` and `?recurse`.

Servers that know no pages send the whole tree, and it is cut here.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from pyconsul_agent.agent.delegate import Caller
from pyconsul_agent.errors import UnknownMethod
from pyconsul_agent.interfaces.http.reads import read
from pyconsul_agent.structs.base import converted
from pyconsul_agent.structs.key_pages import KeyPage, KeyPageRequest
from pyconsul_agent.structs.methods import KVS_LIST, KVS_LIST_KEYS, KVS_PAGE
from pyconsul_agent.structs.requests import KeyListRequest, KeyRequest

RowT = TypeVar("RowT")


async def read_page(caller: Caller, asked: KeyPageRequest) -> KeyPage:
    """Raises ConsulError."""
    with suppress(UnknownMethod):
        return await read(caller, KVS_PAGE, asked, error_headers=False)
    if asked.names_only:
        names = await read(caller, KVS_LIST_KEYS, converted(asked, KeyListRequest), error_headers=False)
        keys = _cut(names.keys, asked, lambda name: name.encode("utf-8", "surrogateescape"))
        return converted(names, KeyPage, keys=keys)
    whole = converted(asked, KeyRequest, key=asked.prefix)
    tree = await read(caller, KVS_LIST, whole, error_headers=False)
    return converted(tree, KeyPage, entries=_cut(tree.entries, asked, lambda entry: entry.key))


def _cut(rows: tuple[RowT, ...] | None, asked: KeyPageRequest, key: Callable[[RowT], bytes]) -> tuple[RowT, ...]:
    start = bisect_right(rows or (), asked.after, key=key)
    return (rows or ())[start : start + asked.limit if asked.limit else None]
