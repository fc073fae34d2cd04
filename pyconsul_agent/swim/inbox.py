"""The bounded queues of received gossip messages: newest first, and alive messages before all others.

After a pause, the newest messages matter most, because they supersede older ones. Protocol: docs/internals/gossip.md,
section 3.3.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from pyconsul_agent.swim.config import HANDOFF_QUEUE_MAX
from pyconsul_agent.wire.gossip import Address, Alive, PacketMessage


class Inbox:
    """Two bounded stacks: one for alive messages, and one for all others."""

    def __init__(self) -> None:
        self._alive_messages: deque[tuple[PacketMessage, Address]] = deque()
        self._other_messages: deque[tuple[PacketMessage, Address]] = deque()

    def put(self, message: PacketMessage, source: Address) -> bool:
        """Queue a message. Return False if it was dropped because the stack is full."""
        stack = self._alive_messages if type(message) is Alive else self._other_messages
        if len(stack) >= HANDOFF_QUEUE_MAX:
            return False
        stack.append((message, source))
        return True

    def drain(self) -> Iterator[tuple[PacketMessage, Address]]:
        """Remove and yield all messages, in the order in which they must be handled."""
        while self._alive_messages or self._other_messages:
            yield (self._alive_messages or self._other_messages).pop()
