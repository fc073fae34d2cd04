"""Replies to blocking queries: equal bytes are decoded once.

Watchers with tokens of their own make calls of their own, and one change answers them all at the same time.
"""

from __future__ import annotations

from typing import Any, TypeVar

from pyconsul_agent.env.pacing import paced
from pyconsul_agent.env.recent import Recent
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.wire.sliced import decode_in_steps

ReplyT = TypeVar("ReplyT")

REPLY_BYTES_MIN = 4096
KEPT_BYTES_MAX = 4 * 1024 * 1024
"""Of the replies as they came. A longer one is decoded for each caller."""


class EqualReplies:
    """Of one agent."""

    def __init__(self) -> None:
        self._replies = Recent[tuple[str, bytes], Any](KEPT_BYTES_MAX)

    async def decode(self, method: Method[Any, ReplyT], request: object, data: bytes) -> ReplyT:
        """The reply `data` to `request`, in slices if it is large. Raises DecodeError."""
        blocks = method.is_shared and bool(getattr(request, "min_query_index", 0))
        if not (blocks or self.has(method, data)) or not REPLY_BYTES_MIN <= len(data) <= KEPT_BYTES_MAX:
            return await paced(decode_in_steps(method.reply, data))
        reply: ReplyT = await self._replies.once(
            (method.name, data), lambda: paced(decode_in_steps(method.reply, data)), lambda _: len(data)
        )
        return reply

    def has(self, method: Method[Any, Any], data: bytes) -> bool:
        """Whether this reply is kept, as it mostly is when `shared_waits` asks a second time."""
        is_likely = self._replies.size and REPLY_BYTES_MIN <= len(data) <= KEPT_BYTES_MAX
        return bool(is_likely) and (method.name, data) in self._replies

    def clear(self) -> None:
        """Keep nothing."""
        self._replies.clear()
