"""Shares the JSON of blocking queries: equal rows are rendered once for all their watchers.

Each watcher supplies the rows that its own token may see. It receives cached bytes only if they were rendered from
equal rows, so the cache does not need to know about tokens.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Callable, Hashable, Iterator, Sequence
from functools import partial
from typing import Any
from weakref import WeakValueDictionary, finalize

from pyconsul_agent.aio.pacing import Pacer
from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.budget.short_lived_cache import ShortLivedCache
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT, ROW_BYTES, weight_of
from pyconsul_agent.wire.go import gojson

ROWS_MIN = 8
"""The minimum number of rows to cache, as counted by `structs.slices.count_rows`. Fewer rows are faster to render."""
ROWS_MAX = 16_384
"""The largest response that stays cached after it is sent. Larger ones are shared only while they are being sent."""
CACHED_ROW_BYTES = 3072
"""The memory of a row with its JSON. Each KiB of values counts as an additional row."""
RESULTS_PER_QUERY_MAX = 4
"""The maximum number of equally long results cached per query. Different tokens may see different rows."""


class _SharedPieces:
    """A large response that several readers share. The reader that is furthest ahead renders the next piece."""

    def __init__(self, source: Iterator[bytes], budget: CacheBudget) -> None:
        self._budget = budget
        self._source = source
        self._rendered_chunks: list[bytes] = []
        self._failure: Exception | None = None
        self._is_complete = False
        finalize(self, _unpin, budget, self._rendered_chunks)

    def can_supply(self, number: int) -> bool:
        """Return whether a piece is known already, or the budget has room to keep it."""
        is_known = number < len(self._rendered_chunks) or self._is_complete
        return is_known or self._budget.pinned_bytes < self._budget.bytes_max

    def piece(self, number: int) -> bytes | None:
        """Return a piece, or None after the last one.

        A rendering error is raised to every reader. Otherwise later readers would find the source exhausted, and
        mistake a part of the response for all of it.
        """
        if number == len(self._rendered_chunks):
            if self._failure is not None:
                raise self._failure.with_traceback(None)
            try:
                self._rendered_chunks.append(next(self._source))
            except StopIteration:
                self._is_complete = True
                return None
            except Exception as error:
                self._failure = error
                raise
            self._budget.pin(len(self._rendered_chunks[-1]))
        return self._rendered_chunks[number]


def _unpin(budget: CacheBudget, chunks: list[bytes]) -> None:
    budget.pin(-sum(map(len, chunks)))


class _LargeResponse(_SharedPieces):
    """A response that is too large to stay cached, together with the rows that it was rendered from."""

    def __init__(self, source: Iterator[bytes], rows: tuple[Any, ...], budget: CacheBudget) -> None:
        super().__init__(source, budget)
        self.rows = rows


_RenderedRows = tuple[tuple[Any, ...], bytes | _SharedPieces]


class SharedJSON:
    """One pipeline's cache of rendered JSON, keyed by the rows that it was rendered from."""

    def __init__(self, budget: CacheBudget) -> None:
        self._budget = budget
        self._rendered_by_query = ShortLivedCache[Hashable, tuple[_RenderedRows, ...]](budget)
        self._large_responses = WeakValueDictionary[Hashable, _LargeResponse]()
        self._pacer = Pacer()

    def can_cache(self, rows: Sequence[Any]) -> bool:
        """Return whether the rows are few enough for `render`. Others go to `render_tree`."""
        return weight_of(rows) <= min(ROWS_MAX, self._budget.bytes_max // 4 // CACHED_ROW_BYTES)

    def render(
        self,
        question: Hashable,
        rows: Sequence[Any],
        size: int,
        pretty: bool,
        render_row: Callable[[Any], object] | None,
        pieces: Iterator[bytes] | None = None,
    ) -> bytes | AsyncIterator[bytes]:
        """Return the JSON of `rows`, or a stream of it.

        `question` identifies the read and its index, `size` counts rows. `pieces` is a faster source of the same JSON.
        """
        key = (question, size, pretty, render_row)
        rows = tuple(rows)
        cached_results = self._rendered_by_query.get(key) or ()
        rendering = next((rendering for cached_rows, rendering in cached_results if cached_rows == rows), None)
        if rendering is None:
            if size > LARGE_ROW_COUNT:
                rendering = _SharedPieces(
                    pieces or gojson.encode_chunks(rows, pretty=pretty, each=render_row), self._budget
                )
            elif pieces is not None:
                rendering = b"".join(pieces)
            else:
                rendering = gojson.encode(rows if render_row is None else list(map(render_row, rows)), pretty=pretty)
            cached_results = ((rows, rendering), *cached_results)[: min(RESULTS_PER_QUERY_MAX, ROWS_MAX // size)]
            result_bytes = CACHED_ROW_BYTES * weight_of(rows)
            if isinstance(rendering, bytes):
                result_bytes = max(result_bytes, 2 * len(rendering))
            self._rendered_by_query.put(key, cached_results, result_bytes * len(cached_results))
        if isinstance(rendering, bytes):
            return rendering
        return self._stream(rendering, partial(gojson.encode_chunks, rows, pretty=pretty, each=render_row))

    def render_tree(
        self,
        question: Hashable,
        rows: Sequence[Any],
        size: int,
        pretty: bool,
        render_row: Callable[[Any], object] | None,
        pieces: Iterator[bytes] | None = None,
    ) -> AsyncIterator[bytes] | None:
        """Return a stream of the JSON of many rows, or None if it cannot be shared."""
        key = (question, size, pretty, render_row)
        rows = tuple(rows)
        large_response = self._large_responses.get(key)
        if large_response is None:
            if ROW_BYTES * weight_of(rows) > self._budget.bytes_max:
                return None
            large_response = self._large_responses[key] = _LargeResponse(
                pieces or gojson.encode_chunks(rows, pretty=pretty, each=render_row), rows, self._budget
            )
        if large_response.rows != rows:
            return None
        return self._stream(large_response, partial(gojson.encode_chunks, rows, pretty=pretty, each=render_row))

    def clear(self) -> None:
        """Empty the cache."""
        self._rendered_by_query.clear()

    async def _stream(self, pieces: _SharedPieces, own_pieces: Callable[[], Iterator[bytes]]) -> AsyncIterator[bytes]:
        """Yield the shared pieces. If they outgrow the budget, continue at the same byte of `own_pieces`."""
        bytes_to_skip = 0
        for number in itertools.count():
            await self._pacer.wait_turn()
            if not pieces.can_supply(number):
                break
            if (chunk := pieces.piece(number)) is None:
                return
            bytes_to_skip += len(chunk)
            yield chunk
        del pieces
        for chunk in own_pieces():
            if len(chunk) > bytes_to_skip:
                yield chunk[bytes_to_skip:]
            bytes_to_skip = max(bytes_to_skip - len(chunk), 0)
            await self._pacer.wait_turn()
