"""The JSON of blocking queries: equal rows are rendered once for all their watchers.

Each watcher brings the rows that its own token was given. It gets another's bytes only if its rows are equal to those
that the bytes were made of, so the cache needs to know nothing of tokens.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Callable, Hashable, Iterator, Sequence
from typing import Any

from pyconsul_agent.env.pacing import Pacer
from pyconsul_agent.env.short_lived_cache import ShortLivedCache
from pyconsul_agent.structs.slices import LARGE
from pyconsul_agent.wire.go import gojson

ROWS_MIN = 8
"""Fewer are rendered faster than they are kept. Rows are counted by `structs.slices.rows_in`."""
ROWS_MAX = 16_384
"""Of all that is kept. A larger answer is rendered for each watcher, slice by slice."""
VIEWS_MAX = 4
"""Lists of one length that are kept for a question; tokens with other rights may see other rows."""


class _Pieces:
    """A large answer. The reader that is ahead renders the next piece."""

    def __init__(self, source: Iterator[bytes]) -> None:
        self._source = source
        self._made: list[bytes] = []
        self._failure: Exception | None = None

    def piece(self, number: int) -> bytes | None:
        """None behind the last one. Raises what rendering raised, to every reader: none may take a part for all."""
        if number == len(self._made):
            if self._failure is not None:
                raise self._failure.with_traceback(None)
            try:
                self._made.append(next(self._source))
            except StopIteration:
                return None
            except Exception as error:
                self._failure = error
                raise
        return self._made[number]


_View = tuple[tuple[Any, ...], bytes | _Pieces]


class SharedJSON:
    """One pipeline's cache of rendered JSON, found by the rows that it was made of."""

    def __init__(self) -> None:
        self._views = ShortLivedCache[Hashable, tuple[_View, ...]](ROWS_MAX)
        self._pacer = Pacer()

    def render(
        self, question: Hashable, rows: Sequence[Any], size: int, pretty: bool, each: Callable[[Any], object] | None
    ) -> bytes | AsyncIterator[bytes]:
        """The JSON of rows, or a stream of it. `question` is what was read at which index, `size` their count."""
        key, rows = (question, size, pretty, each), tuple(rows)
        views = self._views.get(key) or ()
        made = next((made for shown, made in views if shown == rows), None)
        if made is None:
            if size > LARGE:
                made = _Pieces(gojson.pieces(rows, pretty=pretty, each=each))
            else:
                made = gojson.encode(rows if each is None else list(map(each, rows)), pretty=pretty)
            views = ((rows, made), *views)[: min(VIEWS_MAX, ROWS_MAX // size)]
            self._views.put(key, views, size * len(views))
        return made if isinstance(made, bytes) else self._stream(made)

    def clear(self) -> None:
        """Keep nothing."""
        self._views.clear()

    async def _stream(self, pieces: _Pieces) -> AsyncIterator[bytes]:
        for number in itertools.count():
            await self._pacer.turn()
            if (piece := pieces.piece(number)) is None:
                return
            yield piece
