"""Applies committed entries to the state machine, in order and once, and hands the results to their proposers.

Entries are applied on the loop in slices short enough that heartbeats are answered in between. An entry that the state
machine cannot apply is fatal: skipping it would make this server differ from all others.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Protocol

from pyconsul_agent.aio.inline import PendingResult
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.base import Clock
from pyconsul_agent.primitives.record import MutableRecord, Record
from pyconsul_agent.raft.types import TicketResult
from pyconsul_agent.structs.raft import EntryType, LogEntry, SnapshotMeta

SLICE_S = 0.005
SLICE_ENTRIES = 64
BACKLOG_MAX = 4096
"""The number of unapplied entries above which no more are fetched from the Raft core."""
SIZE_CHECKPOINT_BYTES = 1024 * 1024
SIZE_CHECKPOINTS_MAX = 4096


class StateMachine(Protocol):
    """The state that Raft replicates."""

    def apply(self, entry: LogEntry) -> object:
        """Apply one COMMAND entry on the event loop. Return errors for the proposer; raising an exception is fatal."""

    def snapshot(self) -> Callable[[], Iterable[bytes]]:
        """Capture the current state cheaply on the event loop.

        The returned function serializes it on a worker thread.
        """

    def restore(
        self, chunks: Iterable[bytes], bytes_max: int | None = None, *, drops_unknown: bool = False
    ) -> Callable[[], None]:
        """Build the state from a snapshot's bytes on a worker thread. Raises ConsulError if they are invalid.

        Raises StateTooLarge as soon as the state exceeds `bytes_max`.

        This must not modify what readers see. The returned function runs on the event loop, swaps in the new state
        atomically and wakes the watchers.
        """

    def restore_record(self, index: int) -> bytes:
        """Return the bytes to append to a user's snapshot that is restored at this index. They may be empty."""

    def blank(self) -> Callable[[], None]:
        """Build an empty state, and return a function that swaps it in as for `restore`."""


Outcome = tuple[TicketResult, object]
"""The result of a ticket and, for a proposal, the state machine's return value."""


def index_or_raise(outcome: Outcome) -> int:
    """Return the log index of a successful outcome, or raise the outcome's error."""
    ticket_result, _ = outcome
    if ticket_result.error is not None:
        raise ticket_result.error
    return ticket_result.index


class _Batch(MutableRecord):
    committed: tuple[LogEntry, ...]
    answers: tuple[TicketResult, ...]


class LoadedState(Record):
    """The state in a snapshot, and the function that swaps it in."""

    meta: SnapshotMeta
    swap: Callable[[], None]


class AppliedBytes:
    """Counts the bytes of applied commands, so that the log can be limited by size."""

    def __init__(self) -> None:
        self.total = 0
        self.next_checkpoint_bytes = SIZE_CHECKPOINT_BYTES
        self.mark_reached = asyncio.Event()
        """Set at each mark."""
        self.on_mark: Callable[[int], None] = lambda size_bytes: None
        """Called at each mark, with the bytes since the previous one."""
        self._size_checkpoints: deque[tuple[int, int]] = deque(maxlen=SIZE_CHECKPOINTS_MAX)

    def mark(self, index: int) -> None:
        """Record the total at `index`, which has reached `next_checkpoint_bytes`."""
        previous_total = self.next_checkpoint_bytes - SIZE_CHECKPOINT_BYTES
        self.on_mark(self.total - previous_total)
        self._size_checkpoints.append((index, self.total))
        self.next_checkpoint_bytes = self.total + SIZE_CHECKPOINT_BYTES
        self.mark_reached.set()

    def clear_checkpoints(self) -> None:
        """Forget the indexes, because a snapshot has replaced the log."""
        self._size_checkpoints.clear()

    def index_before(self, size_bytes: int) -> int:
        """Return the latest known index that at least `size_bytes` of commands follow, or 0."""
        return max((index for index, total in self._size_checkpoints if self.total - total >= size_bytes), default=0)


class Applier:
    """The queue between consensus and state machine."""

    def __init__(self, fsm: StateMachine, clock: Clock, on_room: Callable[[], None]) -> None:
        """Create the queue. `on_room` is called when the backlog has shrunk after `has_room` returned False."""
        self._fsm = fsm
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._on_room = on_room
        self.on_jump: Callable[[int], None] = lambda index: None
        self.on_empty: Callable[[LogEntry], None] = lambda entry: None
        self._is_backlog_full = False
        self.index = 0
        """The last applied index; 0 until a stored snapshot has been restored."""
        self.idle_index = 0
        """The last applied index at which no further entries were queued."""
        self.term = 0
        """The term of the last applied entry."""
        self.first_barrier = LogEntry()
        """The first barrier that was applied in the latest term that has one. A new leader starts with a barrier."""
        self.hidden: LoadedState | None = None
        """A restored state that is not committed yet. Readers keep the previous state until then."""
        self.bytes = AppliedBytes()
        self.backlog = 0
        self.put_count = 0
        self.done_count = 0
        self._queue: deque[_Batch] = deque()
        self._wake = asyncio.Event()
        self._progress = asyncio.Event()
        self._ticket_callbacks: dict[int, Callable[[TicketResult, object], None]] = {}
        self._proposals: set[int] = set()
        self._results: dict[int, object] = {}
        self._failure: Exception | None = None

    def expect(self, ticket: int, *, proposal: bool = False) -> PendingResult[Outcome]:
        """Return an awaitable for the ticket's Answer and, for a proposal, the state machine's result."""
        pending: PendingResult[Outcome] = PendingResult(self._loop)
        self.on_end(ticket, lambda ticket_result, result: pending.set((ticket_result, result)), proposal=proposal)
        return pending

    def on_end(self, ticket: int, callback: Callable[[TicketResult, object], None], *, proposal: bool = True) -> None:
        """Register a callback that receives the outcome described in `expect`."""
        self._ticket_callbacks[ticket] = callback
        if proposal:
            self._proposals.add(ticket)

    def put(self, committed: tuple[LogEntry, ...], ticket_results: tuple[TicketResult, ...]) -> None:
        """Queue a batch: `committed` is applied first, then the tickets in `ticket_results` are resolved."""
        self.put_count += 1
        self.backlog += len(committed)
        self._queue.append(_Batch(committed, ticket_results))
        self._wake.set()

    async def wait_drained(self, count: int) -> None:
        """Wait until the first `count` batches have been applied."""
        while self.done_count < count:
            await self._wait_for_progress()

    def has_room(self) -> bool:
        """Return whether the backlog is short enough to accept more entries."""
        self._is_backlog_full = self.backlog > BACKLOG_MAX
        return not self._is_backlog_full

    async def wait_applied(self, index: int) -> None:
        """Wait until `index` has been applied."""
        while self.index < index:
            await self._wait_for_progress()

    async def _wait_for_progress(self) -> None:
        if self._failure is not None:
            raise self._failure
        self._progress.clear()
        await self._progress.wait()

    async def run(self) -> None:
        """Apply queued batches until cancelled, or until the state machine fails."""
        while True:
            while not self._queue:
                self._wake.clear()
                await self._wake.wait()
            batch = self._queue[0]
            await self._apply(batch.committed)
            self._queue.popleft()
            if not self.backlog:
                self.idle_index = self.index
            self.done_count += 1
            for ticket_result in batch.answers:
                self._complete_ticket(ticket_result)
            self._progress.set()
            self._notify_if_room()

    def _notify_if_room(self) -> None:
        if self._is_backlog_full and self.has_room():
            self._on_room()

    async def _apply(self, entries: tuple[LogEntry, ...]) -> None:
        started_at = self._clock.monotonic()
        count = 0
        applied_bytes = self.bytes
        if self.hidden is not None and entries and entries[-1].index > self.hidden.meta.index:
            self.show_hidden()  # a later entry is committed, and so is the restore
        for entry in entries:
            if entry.index <= self.index:
                # The leader's entries may overlap a snapshot that was just installed.
                self.backlog -= 1
                continue
            if entry.type == EntryType.COMMAND:
                result = self._fsm.apply(entry)
                applied_bytes.total += len(entry.data or b"")
                if applied_bytes.total >= applied_bytes.next_checkpoint_bytes:
                    applied_bytes.mark(entry.index)
                if self._proposals:
                    self._results[entry.index] = result
            elif entry.type in (EntryType.NOOP, EntryType.BARRIER):
                if entry.type == EntryType.BARRIER and entry.term != self.first_barrier.term:
                    self.first_barrier = entry
                self.on_empty(entry)
            self.index, self.term = entry.index, entry.term
            self.backlog -= 1
            count += 1
            if count >= SLICE_ENTRIES or self._clock.monotonic() - started_at > SLICE_S:
                self._progress.set()
                self._notify_if_room()
                await sleep(0)
                started_at = self._clock.monotonic()
                count = 0

    def _complete_ticket(self, ticket_result: TicketResult) -> None:
        result = None
        if ticket_result.ticket in self._proposals:
            self._proposals.discard(ticket_result.ticket)
            result = self._results.pop(ticket_result.index, None)
            if not self._proposals:
                self._results.clear()
        callback = self._ticket_callbacks.pop(ticket_result.ticket, None)
        if callback is not None:
            callback(ticket_result, result)

    def show_hidden(self) -> None:
        """Swap in the hidden state, if there is one, because its restore is committed."""
        if self.hidden is not None:
            self.show(self.hidden)

    def show(self, state: LoadedState) -> None:
        """Replace the state, and continue after its snapshot's index."""
        self.hidden = None
        state.swap()
        index = state.meta.index
        self.index, self.term = index, state.meta.term
        self.idle_index = index
        self.bytes.clear_checkpoints()
        self.on_jump(index)
        self._results.clear()
        self._progress.set()

    def fail(self, error: Exception) -> None:
        """Fail all tickets, and all callers that wait for progress, with `error`."""
        self._failure = error
        self._progress.set()
        callbacks, self._ticket_callbacks = self._ticket_callbacks, {}
        for ticket, callback in callbacks.items():
            callback(TicketResult(ticket, error=error), None)
        self._proposals.clear()
        self._results.clear()
