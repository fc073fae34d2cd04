"""Caches of decoded replies: bytes that were decoded a moment ago are not decoded again."""

from __future__ import annotations

from copy import copy
from typing import Any, TypeVar

from pyconsul_agent.bounded import BoundedCache
from pyconsul_agent.env.pacing import paced
from pyconsul_agent.env.short_lived_cache import ShortLivedCache
from pyconsul_agent.record import fill
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.read_shortcuts import KeptReply
from pyconsul_agent.wire.sliced import decode_in_steps

ReplyT = TypeVar("ReplyT")

REPLY_BYTES_MIN = 512
"""The minimum size of a cached reply. Shorter replies are faster to decode than to cache."""
REPLY_BYTES_MAX = 64 * 1024
REPLIES_MAX = 64
EQUAL_BYTES_MIN = 4096
EQUAL_BYTES_MAX = 4 * 1024 * 1024
"""The limit on the encoded size of all cached replies to blocking queries. A longer one is not shared."""


class DecodedReplies:
    """Caches the last decoded reply of each call. Every request still goes to a server."""

    def __init__(self) -> None:
        self._replies: BoundedCache[tuple[str, bytes], tuple[KeptReply, Any]] = BoundedCache(REPLIES_MAX)

    def decode(self, method: Method[Any, ReplyT], body: bytes, data: bytes) -> ReplyT:
        """Decode `data`, the reply to the call `body`. Raises DecodeError."""
        if not REPLY_BYTES_MIN <= len(data) <= REPLY_BYTES_MAX or len(body) > REPLY_BYTES_MAX:
            return msgpack.decode(method.reply, data)
        reply: ReplyT
        if (known := self._replies.use((method.name, body))) is not None:
            kept, reply = known
            if (last_contact := kept.last_contact_of(data)) is not None:
                if last_contact != getattr(reply, "last_contact", 0):
                    fill(reply := copy(reply), last_contact=last_contact)
                return reply
        reply = msgpack.decode(method.reply, data)
        self._replies.put((method.name, body), (KeptReply(data, getattr(reply, "last_contact", 0)), reply))
        return reply


class EqualReplies:
    """Caches replies to blocking queries by their bytes, since one change wakes the calls of many tokens."""

    def __init__(self) -> None:
        self._replies = ShortLivedCache[tuple[str, bytes], Any](EQUAL_BYTES_MAX)

    async def decode(self, method: Method[Any, ReplyT], request: object, data: bytes) -> ReplyT:
        """Decode `data`, the reply to `request`, in slices if it is large. Raises DecodeError."""
        blocks = method.is_shared and bool(getattr(request, "min_query_index", 0))
        if not (blocks or self.has(method, data)) or not EQUAL_BYTES_MIN <= len(data) <= EQUAL_BYTES_MAX:
            return await paced(decode_in_steps(method.reply, data))
        reply: ReplyT = await self._replies.once(
            (method.name, data), lambda: paced(decode_in_steps(method.reply, data)), lambda _: len(data)
        )
        return reply

    def has(self, method: Method[Any, Any], data: bytes) -> bool:
        """Return whether this reply is cached, as it usually is when `shared_waits` makes its second call."""
        is_likely = self._replies.size and EQUAL_BYTES_MIN <= len(data) <= EQUAL_BYTES_MAX
        return bool(is_likely) and (method.name, data) in self._replies

    def clear(self) -> None:
        """Empty the cache."""
        self._replies.clear()
