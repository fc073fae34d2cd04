"""Renders only the changed rows of a long list that is requested repeatedly, such as the list of all checks.

Bytes are reused only for rows that are equal to the caller's own, so this cache knows nothing about tokens or commits.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from typing import Any

from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.budget.read_cache import ReadCache
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT, Steps, count_rows
from pyconsul_agent.wire.encoded_list import EncodedList, Rows
from pyconsul_agent.wire.go import gojson

LIST_MEMORY_FACTOR = 5
"""The measured memory of a list and of the rows that it keeps alive, for each byte of its JSON."""
RECORDINGS_MAX = 2
"""How many responses may collect their runs at a time. The budget counts those only when they are complete."""
SUMMARIZED_ROW_BYTES = 3072
"""The approximate memory of an instance with its node and its checks."""


class RenderedLists:
    """One pipeline's rendered lists and summaries. A key only says where to look, and need not be unique."""

    def __init__(self, budget: CacheBudget) -> None:
        self._budget = budget
        self._recordings = 0
        self._cache = ReadCache[Hashable, Any](budget)

    def pieces(self, key: Hashable, rows: Sequence[Any], convert: gojson.Render | None) -> Iterator[bytes]:
        """Return the compact JSON of a list that is not empty, in pieces. `convert` must be a pure function."""
        key = key, convert
        encoded_list = self._cache.get(key)
        if encoded_list is None and not self._cache.admits(key):
            return gojson.encode_chunks(rows, each=convert)
        return self._render_pieces(
            key, encoded_list or EncodedList(partial(_render_rows, convert), self._budget.list_bytes_max), rows
        )

    def _render_pieces(self, key: Hashable, encoded_list: EncodedList, rows: Sequence[Any]) -> Iterator[bytes]:
        separator = b"["
        is_recording = self._recordings < RECORDINGS_MAX or count_rows(rows) <= LARGE_ROW_COUNT
        self._recordings += is_recording
        try:
            for batch in encoded_list.batches(rows, keep=is_recording):
                yield separator + b",".join(batch)
                separator = b","
        finally:
            self._recordings -= is_recording
        if is_recording:
            self._cache.put(key, encoded_list, LIST_MEMORY_FACTOR * encoded_list.size)
        yield b"]"

    def summary[T](self, key: Hashable, summarize: Callable[..., Steps[T]], *lists: Sequence[Any]) -> Steps[T]:
        """Return the result of the pure function `summarize(*lists)`, which the caller must not modify."""
        key = key, summarize
        cached_entry: tuple[object, T] | None = self._cache.get(key)
        if cached_entry is not None and cached_entry[0] == lists:
            return cached_entry[1]
        result = yield from summarize(*lists)
        if cached_entry is not None or self._cache.admits(key):
            self._cache.put(key, (lists, result), SUMMARIZED_ROW_BYTES * sum(map(len, lists)))
        return result

    def clear(self) -> None:
        """Release all entries."""
        self._cache.clear()


def _render_rows(convert: gojson.Render | None, rows: Rows) -> bytes:
    return gojson.encode(rows if convert is None else list(map(convert, rows)))[1:-1]
