"""Caches of decoded replies: bytes that were decoded a moment ago are not decoded again."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from pyconsul_agent.aio.pacing import run_paced
from pyconsul_agent.budget.large_reads import Reader, current_reader
from pyconsul_agent.budget.read_cache import ReadCache
from pyconsul_agent.budget.short_lived_cache import ShortLivedCache
from pyconsul_agent.env.memory import AgentMemory
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.structs.methods import Method, is_bulk_read
from pyconsul_agent.structs.query_key import LIST_METHODS, query_key
from pyconsul_agent.wire import msgpack, netrpc
from pyconsul_agent.wire.encoded_list import ROW_MEMORY_FACTOR
from pyconsul_agent.wire.sliced import LARGE_BYTES, DecodedRuns, decode_in_steps, decoded_bytes

SHARED_REPLY_BYTES_MIN = 4096
SHARED_REPLY_BYTES_MAX = 4 * 1024 * 1024
"""The encoded sizes between which a reply to a blocking query is shared."""


class ReplyDecoder:
    """Decodes replies, in slices if they are large.

    Equal replies to blocking queries are decoded once, since one change wakes the calls of many tokens. Of a large
    reply to a repeated query, only the changed rows are decoded.
    """

    def __init__(self, memory: AgentMemory) -> None:
        self._budget = memory.caches
        self._large_reads = memory.large_reads
        self._callers_by_reply: Counter[int] = Counter()
        """How many callers wait to decode each reply, by its identity. Merged calls receive the same object."""
        self._reply_cache = ShortLivedCache[tuple[str, bytes], Any](memory.caches)
        self._decoded_runs = ReadCache[Hashable, DecodedRuns](memory.caches)

    async def decode[ReplyT](self, method: Method[Any, ReplyT], request: object, data: bytes) -> ReplyT:
        """Decode `data`, the reply to `request`. Raises RPCError."""
        try:
            if SHARED_REPLY_BYTES_MIN <= len(data) <= SHARED_REPLY_BYTES_MAX and self._may_be_shared(
                method, request, data
            ):
                decode = partial(self._decode_in_turn, method, request, data)
                reply: ReplyT = await self._reply_cache.get_or_compute(
                    (method.name, data), decode, lambda _: (1 + ROW_MEMORY_FACTOR) * len(data)
                )
                return reply
            if len(data) > LARGE_BYTES:
                return await self._decode_in_turn(method, request, data)
            return msgpack.decode(method.reply, data)
        except DecodeError as error:
            raise netrpc.undecodable_reply_error(error) from error

    async def _decode_in_turn[ReplyT](self, method: Method[Any, ReplyT], request: object, data: bytes) -> ReplyT:
        if len(data) <= LARGE_BYTES or not is_bulk_read(method.name):
            return await self._decode_in_slices(method, request, data)
        with self._holding(data), ExitStack() as stack:
            # A background refresh has no reader, but clients can start any number of them.
            reader = current_reader() or stack.enter_context(Reader(self._large_reads))
            async with reader.turn():
                row_bytes = decoded_bytes(method.reply, data)
                self._large_reads.require(row_bytes, row_bytes + len(data))
                reader.resize(max(reader.size, row_bytes))  # a request that reads in a loop drops its earlier rows
                return await self._decode_in_slices(method, request, data)

    @contextmanager
    def _holding(self, data: bytes) -> Iterator[None]:
        """Count an encoded reply against the memory of large reads, once for all its callers."""
        if id(data) not in self._callers_by_reply:
            self._large_reads.receive(len(data), len(data))
        self._callers_by_reply[id(data)] += 1
        try:
            yield
        finally:
            self._callers_by_reply[id(data)] -= 1
            if not self._callers_by_reply[id(data)]:
                del self._callers_by_reply[id(data)]
                self._large_reads.received_bytes -= len(data)

    async def _decode_in_slices[ReplyT](self, method: Method[Any, ReplyT], request: object, data: bytes) -> ReplyT:
        key = query_key(method, request) if len(data) > LARGE_BYTES and method.name in LIST_METHODS else None
        runs = None if key is None else self._decoded_runs.get(key)
        if runs is None and key is not None and self._decoded_runs.admits(key):
            runs = DecodedRuns(self._budget.list_bytes_max)
        reply = await run_paced(decode_in_steps(method.reply, data, runs))
        if runs is not None:
            self._decoded_runs.put(key, runs, (1 + ROW_MEMORY_FACTOR) * min(len(data), runs.bytes_max))
        return reply

    def _may_be_shared(self, method: Method[Any, Any], request: object, data: bytes) -> bool:
        """Return whether the call has blocked, or its reply is cached, as for the second call of `shared_waits`."""
        if method.is_shared and bool(getattr(request, "min_query_index", 0)):
            return True
        return bool(self._reply_cache.size) and (method.name, data) in self._reply_cache

    def clear(self) -> None:
        """Empty the cache."""
        self._reply_cache.clear()
        self._decoded_runs.clear()
