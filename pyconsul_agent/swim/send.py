"""Builds outgoing datagrams: piggybacked broadcasts, compound, compression, CRC.

The driver only has to add the label and encryption.

Protocol: docs/internals/gossip.md, sections 1.2, 7.5 and 8.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pyconsul_agent.swim.broadcast import TransmitLimitedQueue
from pyconsul_agent.swim.config import SwimConfig
from pyconsul_agent.swim.delegate import Delegate
from pyconsul_agent.swim.effects import Effect, Node, SendPacket
from pyconsul_agent.wire.gossip import Address
from pyconsul_agent.wire.gossip_packet import (
    COMPOUND_HEADER_OVERHEAD,
    COMPOUND_PART_OVERHEAD,
    add_crc,
    compress_message,
    pack_compounds,
)

USER_MESSAGE_TYPE = b"\x08"
PROTOCOL_CRC = 5
COMPRESS_BYTES_MIN = 128
"""The minimum message size for compression. Shorter messages would not get any smaller."""


class Sender:
    """Fills and wraps datagrams for one member."""

    def __init__(
        self,
        config: SwimConfig,
        *,
        queue: TransmitLimitedQueue,
        delegate: Delegate,
        node_count: Callable[[], int],
        emit: Callable[[Effect], None],
    ) -> None:
        self._config = config
        self._queue = queue
        self._delegate = delegate
        self._node_count = node_count
        self._emit = emit

    def send(self, message: bytes, destination: Address) -> None:
        """Send one message to an address, with as many piggybacked broadcasts as fit."""
        free_bytes = self._payload_bytes_max() - len(message) - COMPOUND_PART_OVERHEAD
        self._wrap_and_emit([message, *self.broadcasts(free_bytes)], destination, crc=False)

    def send_bare(self, message: bytes, destination: Address) -> None:
        """Send one message to an address, without broadcasts."""
        self._wrap_and_emit([message], destination, crc=False)

    def send_to_node(self, messages: Sequence[bytes], node: Node) -> None:
        """Send messages to a known member, adding a CRC if its protocol version supports that."""
        self._wrap_and_emit(messages, node.endpoint, crc=node.protocol_max >= PROTOCOL_CRC)

    def gossip(self, node: Node) -> bool:
        """Send one packet of broadcasts. Return False if there was nothing to send."""
        messages = self.broadcasts(self._payload_bytes_max())
        if messages:
            self.send_to_node(messages, node)
        return bool(messages)

    def may_have_broadcasts(self) -> bool:
        """Return False if there are certainly no broadcasts to send."""
        return len(self._queue) > 0 or self._delegate.may_have_broadcasts()

    def broadcasts(self, space: int) -> list[bytes]:
        """Return up to `space` bytes of broadcasts: SWIM's first, then the upper layer's with their type byte."""
        if not self.may_have_broadcasts():
            return []
        messages = self._queue.get(COMPOUND_PART_OVERHEAD, space, self._node_count())
        free_bytes = space - sum(map(len, messages)) - COMPOUND_PART_OVERHEAD * len(messages)
        overhead = COMPOUND_PART_OVERHEAD + len(USER_MESSAGE_TYPE)
        if free_bytes > overhead:
            messages += [USER_MESSAGE_TYPE + message for message in self._delegate.get_broadcasts(overhead, free_bytes)]
        return messages

    def _payload_bytes_max(self) -> int:
        return self._config.packet_bytes_max - COMPOUND_HEADER_OVERHEAD - self._config.packet_overhead

    def _wrap_and_emit(self, messages: Sequence[bytes], destination: Address, *, crc: bool) -> None:
        packets = messages if len(messages) == 1 else pack_compounds(messages)
        for packet in packets:
            if self._config.compression and self._config.compresses_packets and len(packet) >= COMPRESS_BYTES_MIN:
                packet = min(packet, compress_message(packet), key=len)
            self._emit(SendPacket(destination, add_crc(packet) if crc else packet))
