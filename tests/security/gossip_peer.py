"""A stranger on the gossip ports of a running agent: sends any bytes, pings, and reads what comes back."""

from __future__ import annotations

import os
import socket
import time

from pyconsul_agent.runtime.gossip.cipher import GossipEncryption
from pyconsul_agent.swim.keyring import Keyring
from pyconsul_agent.wire.gossip import Ack, Ping, decode_message, encode_message
from pyconsul_agent.wire.gossip_packet import open_packet_body
from tests.support.sockets import answer_to
from tests.support.waiting import PATIENCE_S, holds_within

LAN_PORT = 8301
REPEAT_S = 0.25
"""Between pings: behind a flood one may find the agent's socket full."""
SILENCE_S = 0.25
"""How long nothing must come. An answer takes a millisecond."""


class Stranger:
    """A UDP socket and a count of pings; with a key it speaks and reads encryption."""

    def __init__(self, address: str, key: bytes | None = None) -> None:
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind((address, 0))
        self.seal = GossipEncryption(None if key is None else Keyring((key,)), os.urandom)
        self.number = 0

    def close(self) -> None:
        self.socket.close()

    def send(self, to: str, packet: bytes) -> None:
        """As it is."""
        self.socket.sendto(packet, (to, LAN_PORT))

    def datagrams(self, seconds: float, *, at_least: int = 0) -> list[bytes]:
        """So many, however late they are, and whatever comes within that time after them."""
        self.socket.settimeout(PATIENCE_S)
        packets = [self.socket.recv(65536) for _ in range(at_least)]
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            self.socket.settimeout(left)
            try:
                packets.append(self.socket.recv(65536))
            except TimeoutError:
                break
        return packets

    def ping(self, node: str) -> tuple[int, bytes]:
        """(sequence number, message) of a ping that wants its answer here."""
        self.number += 1
        host, port = self.socket.getsockname()
        return self.number, encode_message(Ping(self.number, node, socket.inet_aton(host), port, "stranger"))

    def is_answered(self, to: str, node: str, seconds: float = PATIENCE_S) -> bool:
        """Whether the agent answers a ping, read with the stranger's key."""
        number, message = self.ping(node)

        def is_acknowledged() -> bool:
            self.send(to, self.seal.packet(message))
            return self.hears_ack(number, REPEAT_S)

        return holds_within(is_acknowledged, seconds)

    def hears_ack(self, number: int, seconds: float = PATIENCE_S) -> bool:
        """Whether the ack of that number comes."""
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            self.socket.settimeout(left)
            try:
                data = self.socket.recv(65536)
            except TimeoutError:
                return False
            for body in open_packet_body(self.seal.unpack(data)).messages:
                message = decode_message(body)
                if isinstance(message, Ack) and message.sequence_number == number:
                    return True
        return False


def exchange(to: str, data: bytes, *, finish: bool = True) -> bytes:
    """What is answered to bytes on a stream until the agent closes it. Raises TimeoutError when it does not."""
    return answer_to(to, LAN_PORT, data, finish=finish)
