"""Prepares commands for the Raft core: admission control, chunking of long commands, and recording the actor."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import EnqueueTimeout, RaftError
from pyconsul_agent.primitives.patterns import pattern
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND, GoTime
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.wire.entry_mark import CHECKPOINT_TYPES, needs_mark, with_mark
from pyconsul_agent.wire.raft import (
    MESSAGE_BYTES_MAX,
    ChunkInfo,
    encode_chunk_info,
    encode_journal_note,
    single_chunk_extensions,
)

CHUNK_BYTES = 512 * 1024
"""A KVS command longer than this is split into chunks."""
COMMAND_BYTES_MAX = MESSAGE_BYTES_MAX - 1024 * 1024
"""The size of the largest command. Even as a single entry, it fits into one message to a follower."""
ENQUEUE_TIMEOUT_S = 30.0
PROPOSALS_MAX = 4096
PROPOSAL_BYTES_MAX = 48 * 1024 * 1024
"""Limits on pending proposals, set below the core's own. Further proposals wait up to ENQUEUE_TIMEOUT_S."""

_JOURNALED_TYPES = frozenset(
    kind for kind in CommandType if kind.name.startswith(("ACL", "REGISTER", "DEREGISTER", "KVS", "SESSION", "TXN"))
) | {CommandType.INTENTION, CommandType.CONFIG_ENTRY}
"""The command types that can produce journal rows."""
_CHUNK_START = pattern(b"[^%b]" % CHECKPOINT_TYPES)
_ATTRIBUTION: ContextVar[tuple[str, bytes]] = ContextVar("cause of proposals", default=("", b""))


@contextmanager
def acting_as(actor: str, *, forgets: bytes = b"") -> Iterator[None]:
    """Attribute commands proposed in this block, or by tasks started in it, to `actor`
    (`wire.raft.encode_journal_note`).

    Do not await in this block directly in an asynchronous generator, which may be finalized in another context.
    """
    context_token = _ATTRIBUTION.set((actor, forgets))
    try:
        yield
    finally:
        _ATTRIBUTION.reset(context_token)


def current_actor() -> str:
    """Return the actor of the innermost `acting_as` block, or "" outside of one."""
    return _ATTRIBUTION.get()[0]


class ProposalLimiter:
    """Limits the number and total size of pending proposals."""

    def __init__(self) -> None:
        self._count = 0
        self._bytes = 0
        self._release_event = asyncio.Event()

    @property
    def is_in_use(self) -> bool:
        """Whether any capacity is reserved."""
        return self._count > 0

    def reserve(self, count: int, size: int) -> bool:
        """Reserve capacity for `count` entries of `size` bytes in total, until `release`.

        Return False if it is full.
        """
        if self._count and (self._count + count > PROPOSALS_MAX or self._bytes + size > PROPOSAL_BYTES_MAX):
            return False
        self._count += count
        self._bytes += size
        return True

    async def wait_and_take(self, count: int, size: int) -> None:
        """Wait for capacity, then reserve it. Raises EnqueueTimeout."""
        try:
            async with timeout(ENQUEUE_TIMEOUT_S):
                while not self.reserve(count, size):
                    self._release_event.clear()
                    await self._release_event.wait()
        except TimeoutError as error:
            raise EnqueueTimeout from error

    def release(self, count: int, size: int) -> None:
        """Release reserved capacity."""
        self._count -= count
        self._bytes -= size
        self._release_event.set()


def appended_at(clock: Clock) -> GoTime:
    """Return the timestamp for an entry that is proposed now."""
    seconds, nanoseconds = divmod(clock.wall_ns(), NANOSECONDS_PER_SECOND)
    # compat: a server whose zone is UTC writes offset 0, not the -1 of Go's time.UTC (1.10.11, log_c1).
    return GoTime(seconds, nanoseconds, 0)


def needs_chunking(kind: int, data: bytes) -> bool:
    """Return whether a command must be split into several entries."""
    return len(data) > CHUNK_BYTES and kind == CommandType.KVS


def split_command(kind: int, data: bytes, op_num: int) -> list[tuple[bytes, bytes | None]]:
    """Return (data, extensions) for each entry of a command. The first byte of `data` is the command's kind.

    Raises RaftError if the command is too large to be replicated.
    """
    if len(data) > COMMAND_BYTES_MAX:
        raise RaftError(f"the write has {len(data)} bytes, and servers can replicate at most {COMMAND_BYTES_MAX}")
    actor, key_to_erase = _ATTRIBUTION.get() if kind in _JOURNALED_TYPES else ("", b"")
    if not key_to_erase and not needs_chunking(kind, data):
        extensions = single_chunk_extensions(actor) if actor else None
        return [(data, with_mark(extensions) if needs_mark(data, extensions) else extensions)]
    chunks = list(_cut(data))
    notes = [b""] * (len(chunks) - 1) + [encode_journal_note(actor, key_to_erase) if actor or key_to_erase else b""]
    return [
        (chunk, encode_chunk_info(ChunkInfo(op_num, position, len(chunks), note=note)))
        for position, (chunk, note) in enumerate(zip(chunks, notes, strict=True))
    ]


def _cut(data: bytes) -> Iterator[bytes]:
    """Yield chunks of `CHUNK_BYTES`, each extended until the next one does not start like a checkpoint.

    A Consul follower with `raft_logstore.verification` cannot store such a chunk, even with the mark of
    `wire.entry_mark`, and so stores no later entry either.
    """
    start = 0
    while start < len(data):
        next_start = _CHUNK_START.search(data, start + CHUNK_BYTES)
        end = next_start.start() if next_start else len(data)
        yield data[start:end]
        start = end
