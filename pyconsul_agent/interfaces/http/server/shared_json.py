"""The JSON of blocking queries: equal rows are rendered once for all their watchers.

Each watcher brings the rows that its own token was given. It gets another's bytes only if its rows are equal to those
that the bytes were made of, so the cache needs to know nothing of tokens.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Callable, Hashable, Iterator, Sequence
from typing import Any
from weakref import WeakValueDictionary

from pyconsul_agent.env.pacing import Pacer
from pyconsul_agent.env.short_lived_cache import ShortLivedCache
from pyconsul_agent.structs.slices import LARGE
from pyconsul_agent.wire.go import gojson

ROWS_MIN = 8
"""Fewer are rendered faster than they are kept. Rows are counted by `structs.slices.rows_in`."""
ROWS_MAX = 16_384
"""Of all that is kept after its readers have it."""
TREE_ROWS_MAX = 262_144
"""Of all larger responses, which are only kept while they are being sent. Beyond it, each watcher renders its own."""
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


class _Tree(_Pieces):
    """A response above ROWS_MAX, with the rows that it shows."""

    def __init__(self, source: Iterator[bytes], rows: tuple[Any, ...], size: int) -> None:
        super().__init__(source)
        self.rows = rows
        self.size = size


_View = tuple[tuple[Any, ...], bytes | _Pieces]


class SharedJSON:
    """One pipeline's cache of rendered JSON, found by the rows that it was made of."""

    def __init__(self) -> None:
        self._views = ShortLivedCache[Hashable, tuple[_View, ...]](ROWS_MAX)
        self._trees = WeakValueDictionary[Hashable, _Tree]()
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

    def render_tree(
        self, question: Hashable, rows: Sequence[Any], size: int, pretty: bool, each: Callable[[Any], object] | None
    ) -> AsyncIterator[bytes] | None:
        """Return a stream of the JSON of more than ROWS_MAX rows, or None if it cannot be shared."""
        key, rows = (question, size, pretty, each), tuple(rows)
        tree = self._trees.get(key)
        if tree is None and size + sum(other.size for other in self._trees.values()) <= TREE_ROWS_MAX:
            tree = self._trees[key] = _Tree(gojson.pieces(rows, pretty=pretty, each=each), rows, size)
        return self._stream(tree) if tree is not None and tree.rows == rows else None

    def clear(self) -> None:
        """Keep nothing."""
        self._views.clear()

    async def _stream(self, pieces: _Pieces) -> AsyncIterator[bytes]:
        for number in itertools.count():
            await self._pacer.turn()
            if (piece := pieces.piece(number)) is None:
                return
            yield piece
