"""Lets large reads take turns, and bounds their memory in total (docs/internals/caches.md#large-reads).

The HTTP and RPC servers open a `Reader` for each request. The code below them finds that reader with
`current_reader`, once it knows that a reply is large. Small requests never get that far, and the agent's own duties
have no reader, so neither waits.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from typing import Self

from pyconsul_agent.aio.pacing import run_paced
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.budget.cache_budget import MIB
from pyconsul_agent.errors import ReadsOverloaded, RPCError
from pyconsul_agent.primitives.backoff import backoff_s

COMPUTING_MAX = 2
"""How many large replies are computed, encoded or decoded at a time."""
SENDING_MAX = 8
"""How many large HTTP responses are rendered at a time."""
ADMISSION_WAIT_S = 10.0
"""How long a read waits for others to release memory. It then starts anyway, and is repeated if it does not fit."""
REPEAT_WAIT_S = 120.0
"""How long a read that did not fit beside others is repeated, before it is refused."""
REPEAT_PAUSE_S_MIN, REPEAT_PAUSE_S_MAX = 0.05, 1.0
STALL_S = 3.0
"""A client that has read nothing for this long is disconnected if another read needs its memory."""

_current_reader: ContextVar[Reader | None] = ContextVar("reader", default=None)


class LargeReads:
    """The turns and the memory that one agent's large reads share."""

    def __init__(self, bytes_max: int = sys.maxsize) -> None:
        self.bytes_max = bytes_max
        self.computing = asyncio.Semaphore(COMPUTING_MAX)
        self.sending = asyncio.Semaphore(SENDING_MAX)
        self.admission = asyncio.Lock()
        """The queue of the reads that have not started. Those that have started pass it, and so finish first."""
        self.repeating = asyncio.Lock()
        """The queue of the reads that did not fit, and have given their memory back."""
        self.reserved_bytes = 0
        """The memory of all readers."""
        self.received_bytes = 0
        """The size of the replies from other agents that are arriving, or waiting to be decoded."""
        self.released = asyncio.Event()
        self.stalled: dict[Reader, tuple[float, Callable[[], object]]] = {}
        """The readers that wait for their clients: since when, and how to disconnect the client."""

    @property
    def free_bytes(self) -> int:
        """The memory that no read uses."""
        return self.bytes_max - self.reserved_bytes - self.received_bytes

    @property
    def is_crowded(self) -> bool:
        """Whether the running reads have more memory than is left, so that another one should wait for them."""
        return self.reserved_bytes > max(self.free_bytes, 0)

    async def wait_for_room(self, deadline: float) -> None:
        """Wait until the memory is not crowded, or until the deadline in event loop time."""
        loop = asyncio.get_running_loop()
        while self.is_crowded and loop.time() < deadline:
            self.released.clear()
            self._disconnect_stalled()
            with suppress(TimeoutError):
                async with timeout(min(STALL_S, deadline - loop.time())):
                    await self.released.wait()

    def require(self, added_bytes: int, total_bytes: int) -> None:
        """Raise RPCError unless a read can grow by `added_bytes`, and can have `total_bytes` in all."""
        if total_bytes > self.bytes_max:
            raise RPCError(
                f"the reply is too large for an agent's memory limit, which leaves {self.bytes_max // MIB} MiB for "
                "reads. Read a part of the data, read it from a server with ?stale, or give the agents more memory"
            )
        if added_bytes > self.free_bytes:
            self._disconnect_stalled()
        if added_bytes > self.free_bytes:
            raise self.overload_error()

    def receive(self, added_bytes: int, reply_bytes: int) -> None:
        """Count a part of another agent's reply in `received_bytes`. Raises RPCError.

        Such replies get half of the memory. With all of it, none of them could be decoded.
        """
        self.require(added_bytes, 2 * reply_bytes)
        if 2 * (self.received_bytes + added_bytes) > self.bytes_max:
            raise self.overload_error()
        self.received_bytes += added_bytes

    def overload_error(self) -> ReadsOverloaded:
        """Return the error for a read that does not fit beside the others."""
        return ReadsOverloaded(
            f"too many large reads at once: an agent's memory limit leaves {self.bytes_max // MIB} MiB for them. "
            "Try again later"
        )

    def _disconnect_stalled(self) -> None:
        now = asyncio.get_running_loop().time()
        for reader, (stalled_at, disconnect) in list(self.stalled.items()):
            if reader.size and now - stalled_at >= STALL_S:
                reader.resize(0)
                disconnect()


class Reader:
    """One request's claim on `LargeReads`. Its memory is released at the end of the `with` block."""

    __slots__ = ("_reads", "is_open", "size")

    def __init__(self, reads: LargeReads) -> None:
        self._reads = reads
        self.is_open = True
        self.size = 0

    def begin(self) -> Self:
        """Become the current reader."""
        _current_reader.set(self)
        return self

    def end(self, *exception: object) -> None:
        """Release the memory."""
        # A task that the request has started inherits the context variable, and may outlive the request.
        self.is_open = False
        if self.size:
            self.resize(0)

    __enter__ = begin
    __exit__ = end

    def resize(self, size: int) -> None:
        """Set the request's memory. Raises RPCError if it does not fit."""
        if size <= self.size:
            self._reads.released.set()
        elif self.is_open:
            self._reads.require(size - self.size, size)
        else:
            return
        self._reads.reserved_bytes += size - self.size
        self.size = size

    @property
    def must_wait(self) -> bool:
        """Whether `turn` may have to wait."""
        return self._reads.computing.locked() or self._reads.admission.locked() or self._reads.is_crowded

    @asynccontextmanager
    async def admitted(self) -> AsyncIterator[None]:
        """Wait for memory, in the order of arrival. A reader that has some never waits, which rules out a deadlock."""
        if self.size:
            yield
            return
        deadline = asyncio.get_running_loop().time() + ADMISSION_WAIT_S
        async with self._reads.admission:
            await self._reads.wait_for_room(deadline)
            yield

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Hold a turn to compute. The block must not wait for the network."""
        async with self.admitted():
            await self._reads.computing.acquire()
        try:
            yield
        finally:
            self._reads.computing.release()

    async def repeat[T](self, read: Callable[[], Awaitable[T]]) -> T:
        """Repeat a read that did not fit beside others, here or on a server. Raises RPCError.

        The size of a reply is known only once it is there, and reads that waited with a part of their memory could
        block each other forever. So they give all of it back, and start again one at a time. `read` must not block.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + REPEAT_WAIT_S
        self.resize(0)
        async with self._reads.repeating:
            failure_count = 0
            while loop.time() < deadline:
                await self._reads.wait_for_room(min(deadline, loop.time() + ADMISSION_WAIT_S))
                with suppress(ReadsOverloaded):
                    return await read()
                self.resize(0)
                await sleep(backoff_s(failure_count, REPEAT_PAUSE_S_MIN, REPEAT_PAUSE_S_MAX))
                failure_count += 1
        raise self._reads.overload_error()

    @contextmanager
    def waiting_for_client(self, disconnect: Callable[[], object]) -> Iterator[None]:
        """Mark the time in which the client does not read its response."""
        self._reads.stalled[self] = asyncio.get_running_loop().time(), disconnect
        try:
            yield
        finally:
            del self._reads.stalled[self]


def current_reader() -> Reader | None:
    """Return the reader of the request that is being handled, if any."""
    reader = _current_reader.get()
    return reader if reader is not None and reader.is_open else None


def reserve(size: int) -> None:
    """Reserve more memory until the current request, if any, has sent its response. Raises RPCError."""
    if (reader := current_reader()) is not None:
        reader.resize(reader.size + size)


async def repeat_if_overloaded[T](read: Callable[[], Awaitable[T]]) -> T:
    """Run a read that does not block, and repeat it in its turn if it does not fit beside others."""
    try:
        return await read()
    except ReadsOverloaded:
        reader = current_reader()
        if reader is None:
            raise
    return await reader.repeat(read)


async def run_in_turn[T](steps: Generator[None, None, T]) -> T:
    """Like `run_paced`, but a request waits for its turn after the first slice. Small work ends before that."""
    try:
        next(steps)
    except StopIteration as done:
        result: T = done.value
        return result
    if (reader := current_reader()) is None:
        return await run_paced(steps)
    async with reader.turn():
        return await run_paced(steps)
