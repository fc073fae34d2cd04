"""Reads one page of the journal: the changes that were asked for and that the caller may see, up to a limit.

Hidden rows are passed over before anything is counted, so no limit, position or wait tells of them.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Sequence

from pyconsul_agent.env.pacing import Pacer
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.server.history.blocks import BLOCK_BYTES, Block, runs
from pyconsul_agent.server.history.journal import Journal
from pyconsul_agent.server.history.row_types import (
    FORM,
    INDEX,
    KEYS_DELETED,
    Row,
    as_keys_deleted,
)
from pyconsul_agent.server.history.selection import Selection
from pyconsul_agent.structs.history import LIMIT_DEFAULT, LIMIT_MAX, Change, ChangesRequest

PAGE_BYTES = 4 * 1024 * 1024
READS_AT_ONCE = 2
"""Whose blocks readers hold in memory."""
FEW_ROWS = 16
"""Are taken without waiting for a turn."""
TURN_BYTES = BLOCK_BYTES // 4
"""Of packed rows, that are looked at in a turn of the loop."""


class Page:
    """Collects changes. A limit ends it between two commits, or among the deleted keys of a large one (`rest`)."""

    __slots__ = ("_bytes", "_limit", "behind", "changes", "is_closed", "rest", "selection")

    def __init__(self, request: ChangesRequest, selection: Selection) -> None:
        self.selection = selection
        self.changes: list[Change] = []
        self.rest = b""
        self.is_closed = False
        self.behind = request.rest
        self._limit = min(request.limit, LIMIT_MAX) if request.limit > 0 else LIMIT_DEFAULT
        self._bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether a limit is reached."""
        return len(self.changes) >= self._limit or self._bytes >= PAGE_BYTES

    def _add(self, change: Change) -> None:
        self.changes.append(change)
        self._bytes += len(change.key) + len(change.value or b"") + len(change.previous_value or b"")
        self._bytes += len(change.output) + len(change.fields)

    def take(self, rows: Sequence[Row], after: int, through: int) -> None:
        """Of these rows those behind `after` and up to `through`, oldest first."""
        behind, changes = self.behind, self.changes
        for row in self.selection.candidates(rows):
            if changes and row[INDEX] != changes[-1].index and self.is_full:
                self.is_closed = True
                return
            if (not behind or row[FORM] == KEYS_DELETED) and after < row[INDEX] <= through:
                for change in self.selection.changes(row, behind):
                    self._add(change)
                    if row[FORM] == KEYS_DELETED and (
                        len(changes) > max(self._limit, LIMIT_DEFAULT) or self._bytes >= PAGE_BYTES
                    ):
                        self.rest, self.is_closed = change.key, True
                        return

    def take_newest(self, rows: Sequence[Row], after: int, through: int) -> None:
        """The same, newest first, and cut anywhere."""
        for row in reversed(self.selection.candidates(rows)):
            if after < row[INDEX] <= through:
                for change in reversed(list(self.selection.changes(row))):
                    self._add(change)
                    if self.is_full:
                        self.is_closed = True
                        return


class Reader:
    """Fills pages from a journal. However many readers there are, a turn of the loop has the work of a few blocks."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._pacer = Pacer()
        self._places = asyncio.Semaphore(READS_AT_ONCE)

    async def forward(self, page: Page, after: int, through: int) -> bool:
        """False if changes behind `after` are gone."""
        journal = self._journal
        while after < through and not page.is_closed and not page.is_full:
            if after < journal.since:
                return False
            if not page.selection.forms:
                break
            if after >= journal.tail_after:
                await self._of_tail(page, after, through, newest=False)
                break
            after = await self._of_segments(page, after, through, newest=False)
        return True

    async def backward(self, page: Page, after: int, through: int) -> None:
        """The newest changes, as far back as the journal goes."""
        journal = self._journal
        while through > max(after, journal.since) and page.selection.forms and not page.is_closed:
            if through > (start := journal.tail_after):
                await self._of_tail(page, max(after, start), through, newest=True)
                through = start
            else:
                through = await self._of_segments(page, after, through, newest=True)
        page.changes.reverse()

    async def _of_tail(self, page: Page, after: int, through: int, *, newest: bool) -> None:
        take = page.take_newest if newest else page.take
        rows = self._journal.tail(after, through)
        if (
            len(rows) <= FEW_ROWS
            and sum(len(as_keys_deleted(row).keys) for row in rows if row[FORM] == KEYS_DELETED) <= FEW_ROWS
        ):
            take(rows, after, through)
            return
        await self._pacer.turn()
        if behind := page.behind:
            rows = [row for row in rows if row[FORM] == KEYS_DELETED and as_keys_deleted(row).keys[-1] > behind]
        for run in runs(reversed(rows) if newest else rows):
            take(run[::-1] if newest else run, after, through)
            if page.is_closed:
                return
            await self._pacer.turn()

    async def _of_segments(self, page: Page, after: int, through: int, *, newest: bool) -> int:
        """Take from the first, or the last, segments of a range; the index that is reached. Raises RPCError."""
        journal, take = self._journal, page.take_newest if newest else page.take
        reached = through if newest else after
        async with self._places:
            low, high = max(after, journal.since), min(through, journal.tail_after)
            if low >= high or (high < through if newest else low > after):
                return reached
            try:
                found = await journal.read(page.selection.wanted(), low, high, newest=newest)
            except OSError as error:
                raise RPCError(f"the journal cannot be read: {error}") from error
            size = 0
            for segment, end, read in found:
                blocks, end = read or [], min(end, high)
                try:
                    if page.behind:
                        del blocks[: bisect_left(blocks, True, key=lambda each: _goes_beyond(each, high, page.behind))]
                    for block in reversed(blocks) if newest else blocks:
                        if block.last > low and block.forms & page.selection.forms and not page.is_closed:
                            take(block.rows(), low, end)
                            if (size := size + len(block.packed)) >= TURN_BYTES:
                                size = 0
                                await self._pacer.turn()
                except DecodeError:
                    journal.damaged(segment)
                    break
                reached = segment.after if newest else end
            await self._pacer.turn()
        return reached


def _goes_beyond(block: Block, index: int, key: bytes) -> bool:
    """Whether a block ends behind a key that commit `index` deleted. Raises DecodeError."""
    if block.last != index:
        return block.last > index
    rows = block.rows()
    return not rows or (rows[-1][FORM] == KEYS_DELETED and as_keys_deleted(rows[-1]).keys[-1] > key)
