"""Caches of decoded replies: bytes that were decoded a moment ago are not decoded again."""

from __future__ import annotations

from collections.abc import Hashable
from functools import partial
from typing import Any, TypeVar

from pyconsul_agent.env.pacing import run_paced
from pyconsul_agent.env.read_cache import MIB, ReadCache
from pyconsul_agent.env.short_lived_cache import ShortLivedCache
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.structs.query_key import LIST_METHODS, query_key
from pyconsul_agent.wire import msgpack, netrpc
from pyconsul_agent.wire.sliced import LARGE_BYTES, DecodedRuns, decode_in_steps

ReplyT = TypeVar("ReplyT")

RUNS_BYTES_MAX = 96 * MIB
REPLY_BYTES_MAX = 15 * MIB
"""How much of one large reply is kept as runs of decoded rows."""
DECODED_SIZE_FACTOR = 3
"""The approximate ratio of the memory of those runs to their encoded size."""
SHARED_REPLY_BYTES_MIN = 4096
SHARED_REPLY_BYTES_MAX = 4 * 1024 * 1024
"""The limit on the encoded size of all cached replies to blocking queries. A longer one is not shared."""


class ReplyDecoder:
    """Decodes replies, in slices if they are large.

    Equal replies to blocking queries are decoded once, since one change wakes the calls of many tokens. Of a large
    reply to a repeated query, only the changed rows are decoded.
    """

    def __init__(self) -> None:
        self._reply_cache = ShortLivedCache[tuple[str, bytes], Any](SHARED_REPLY_BYTES_MAX)
        self._decoded_runs = ReadCache[Hashable, DecodedRuns](RUNS_BYTES_MAX)

    async def decode(self, method: Method[Any, ReplyT], request: object, data: bytes) -> ReplyT:
        """Decode `data`, the reply to `request`. Raises RPCError."""
        try:
            if SHARED_REPLY_BYTES_MIN <= len(data) <= SHARED_REPLY_BYTES_MAX and self._may_be_shared(
                method, request, data
            ):
                decode = partial(self._decode_in_slices, method, request, data)
                reply: ReplyT = await self._reply_cache.get_or_compute((method.name, data), decode, lambda _: len(data))
                return reply
            if len(data) > LARGE_BYTES:
                return await self._decode_in_slices(method, request, data)
            return msgpack.decode(method.reply, data)
        except DecodeError as error:
            raise netrpc.undecodable_reply_error(error) from error

    async def _decode_in_slices(self, method: Method[Any, ReplyT], request: object, data: bytes) -> ReplyT:
        key = query_key(method, request) if len(data) > LARGE_BYTES and method.name in LIST_METHODS else None
        runs = None if key is None else self._decoded_runs.get(key)
        if runs is None and key is not None and self._decoded_runs.admits(key):
            runs = DecodedRuns(REPLY_BYTES_MAX)
        reply = await run_paced(decode_in_steps(method.reply, data, runs))
        if runs is not None:
            self._decoded_runs.put(key, runs, DECODED_SIZE_FACTOR * min(len(data), REPLY_BYTES_MAX))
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
