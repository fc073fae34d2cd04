"""Reads one page of the journal: the requested changes that the caller may see, up to a limit.

Hidden rows are skipped before anything is counted, so no limit, position or wait reveals that they exist.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Sequence

from pyconsul_agent.aio.pacing import Pacer
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.server.history.blocks import BLOCK_BYTES, Block, split_rows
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
CONCURRENT_READS_MAX = 2
"""How many readers may hold blocks from disk in memory at once."""
INLINE_ROWS_MAX = 16
"""The maximum number of rows that are processed without yielding to the event loop."""
YIELD_AFTER_BYTES = BLOCK_BYTES // 4
"""How many bytes of packed rows are processed before yielding to the event loop."""


def _page_limit(request: ChangesRequest) -> int:
    return min(request.limit, LIMIT_MAX) if request.limit > 0 else LIMIT_DEFAULT


def _change_size(change: Change) -> int:
    values = len(change.value or b"") + len(change.previous_value or b"")
    return len(change.key) + values + len(change.output) + len(change.fields)


def trim_to_page(request: ChangesRequest, changes: Sequence[Change]) -> tuple[Sequence[Change], bool]:
    """Return the first (or newest) changes that fit on a page, by the rules of `Page`, and whether they fill it."""
    limit = _page_limit(request)
    size = 0
    for count, change in enumerate(reversed(changes) if request.newest else changes, 1):
        size += _change_size(change)
        if count >= limit or size >= PAGE_BYTES:
            if request.newest:
                return changes[-count:], True
            return [other_change for other_change in changes if other_change.index <= change.index], True
    return changes, False


class Page:
    """Collects changes up to a limit.

    A page ends between two commits. Only a commit that deleted very many keys is split; `rest` is then the last key on
    the page.
    """

    __slots__ = ("_bytes", "_limit", "behind", "changes", "is_closed", "rest", "selection")

    def __init__(self, request: ChangesRequest, selection: Selection) -> None:
        self.selection = selection
        self.changes: list[Change] = []
        self.rest = b""
        self.is_closed = False
        self.behind = request.rest
        self._limit = _page_limit(request)
        self._bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether the page has reached one of its limits."""
        return len(self.changes) >= self._limit or self._bytes >= PAGE_BYTES

    def _add(self, change: Change) -> None:
        self.changes.append(change)
        self._bytes += _change_size(change)

    def add_changes(self, rows: Sequence[Row], after_index: int, through_index: int) -> None:
        """Add the matching changes with an index in (`after_index`, `through_index`], oldest first."""
        after_key = self.behind
        changes = self.changes
        for row in self.selection.candidates(rows):
            if changes and row[INDEX] != changes[-1].index and self.is_full:
                self.is_closed = True
                return
            if (not after_key or row[FORM] == KEYS_DELETED) and after_index < row[INDEX] <= through_index:
                for change in self.selection.changes(row, after_key):
                    self._add(change)
                    if row[FORM] == KEYS_DELETED and (
                        len(changes) > max(self._limit, LIMIT_DEFAULT) or self._bytes >= PAGE_BYTES
                    ):
                        self.rest = change.key
                        self.is_closed = True
                        return

    def add_newest_first(self, rows: Sequence[Row], after_index: int, through_index: int) -> None:
        """Add the matching changes in (`after_index`, `through_index`], newest first.

        The page may end in the middle of a commit.
        """
        for row in reversed(self.selection.candidates(rows)):
            if after_index < row[INDEX] <= through_index:
                for change in reversed(list(self.selection.changes(row))):
                    self._add(change)
                    if self.is_full:
                        self.is_closed = True
                        return


class Reader:
    """Fills pages from a journal. Each loop iteration processes only a few blocks, however many readers there are."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._pacer = Pacer()
        self._slots = asyncio.Semaphore(CONCURRENT_READS_MAX)

    async def forward(self, page: Page, after_index: int, through_index: int) -> bool:
        """Fill the page, oldest first. Returns False if changes after `after_index` are no longer in the journal."""
        journal = self._journal
        while after_index < through_index and not page.is_closed and not page.is_full:
            # Check this on every round. While the previous round waited for the disk, the journal may have dropped the
            # segment that comes next. Continuing at the new start would silently skip changes.
            if after_index < journal.since:
                return False
            if not page.selection.forms:
                break
            if after_index >= journal.tail_after_index:
                await self._add_from_tail(page, after_index, through_index, newest=False)
                break
            after_index = await self._add_from_segments(page, after_index, through_index, newest=False)
        return True

    async def read_backward(self, page: Page, after_index: int, through_index: int) -> None:
        """Fill the page with the newest changes, going back as far as the journal reaches."""
        journal = self._journal
        while through_index > max(after_index, journal.since) and page.selection.forms and not page.is_closed:
            if through_index > (start := journal.tail_after_index):
                await self._add_from_tail(page, max(after_index, start), through_index, newest=True)
                through_index = start
            else:
                through_index = await self._add_from_segments(page, after_index, through_index, newest=True)
        page.changes.reverse()

    async def _add_from_tail(self, page: Page, after_index: int, through_index: int, *, newest: bool) -> None:
        add_rows = page.add_newest_first if newest else page.add_changes
        # Take the rows before the first await. The writer may trim the tail while this reader yields, and a later read
        # of the same range would silently miss rows.
        rows = self._journal.tail(after_index, through_index)
        if (
            len(rows) <= INLINE_ROWS_MAX
            and sum(len(as_keys_deleted(row).keys) for row in rows if row[FORM] == KEYS_DELETED) <= INLINE_ROWS_MAX
        ):
            add_rows(rows, after_index, through_index)
            return
        await self._pacer.wait_turn()
        if after_key := page.behind:
            rows = [row for row in rows if row[FORM] == KEYS_DELETED and as_keys_deleted(row).keys[-1] > after_key]
        for run in split_rows(reversed(rows) if newest else rows):
            add_rows(run[::-1] if newest else run, after_index, through_index)
            if page.is_closed:
                return
            await self._pacer.wait_turn()

    async def _add_from_segments(self, page: Page, after_index: int, through_index: int, *, newest: bool) -> int:
        """Add changes from the first (or last) segments of a range, and return the index reached. Raises RPCError."""
        journal = self._journal
        add_rows = page.add_newest_first if newest else page.add_changes
        reached_index = through_index if newest else after_index
        async with self._slots:
            # The journal may have dropped segments, or started over, while this reader waited for the semaphore. If the
            # range no longer adjoins the reader's position, report no progress, so that the caller evaluates its
            # position again.
            low = max(after_index, journal.since)
            high = min(through_index, journal.tail_after_index)
            if low >= high or (high < through_index if newest else low > after_index):
                return reached_index
            try:
                results = await journal.read(page.selection.wanted(), low, high, newest=newest)
            except OSError as error:
                raise RPCError(f"the journal cannot be read: {error}") from error
            size = 0
            for segment, end, read in results:
                blocks = read or []
                end = min(end, high)
                try:
                    if page.behind:
                        skipped_count = bisect_left(
                            blocks, True, key=lambda candidate: _extends_past_key(candidate, high, page.behind)
                        )
                        del blocks[:skipped_count]
                    ordered_blocks = reversed(blocks) if newest else blocks
                    for block in ordered_blocks:
                        if block.last > low and block.forms & page.selection.forms and not page.is_closed:
                            add_rows(block.rows(), low, end)
                            if (size := size + len(block.packed)) >= YIELD_AFTER_BYTES:
                                size = 0
                                await self._pacer.wait_turn()
                except DecodeError:
                    journal.drop_damaged(segment)
                    break
                reached_index = segment.after if newest else end
            await self._pacer.wait_turn()
        return reached_index


def _extends_past_key(block: Block, index: int, key: bytes) -> bool:
    """Return whether a block extends past `key` among the keys that commit `index` deleted. Raises DecodeError."""
    if block.last != index:
        return block.last > index
    rows = block.rows()
    return not rows or (rows[-1][FORM] == KEYS_DELETED and as_keys_deleted(rows[-1]).keys[-1] > key)
