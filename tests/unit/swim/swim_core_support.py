"""What test_swim_core.py shares with other tests."""

import random

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.swim.config import LAN
from pyconsul_agent.swim.core import Swim
from pyconsul_agent.swim.effects import (
    LogLine,
    SendPacket,
)
from pyconsul_agent.wire.gossip import (
    Alive,
    decode_message,
    encode_message,
)
from pyconsul_agent.wire.gossip_packet import open_packet_body
from tests.unit.swim.swim_world import Upper

ME = ("10.0.0.1", 8301)
STRANGER = ("10.9.9.9", 999)

PLAIN = replace(LAN, extra_pings_max=0, introduction_steps=0)
"""What memberlist does; the extra pings and introductions have tests of their own."""


class Rig:
    """A member with its effects sorted."""

    def __init__(self, peer_count=0, config=PLAIN, vsn=LAN.versions):
        self.now = 50.0
        self.upper = Upper()
        self.swim = Swim(config, name="me", advertise=ME, delegate=self.upper, rng=random.Random(5))
        self.swim.start(self.now)
        for number in range(peer_count):
            self.tell(Alive(1, f"n{number}", bytes((10, 0, 1, number)), 8301, None, vsn))
        self.drop_broadcasts()

    def drop_broadcasts(self):
        self.swim._queue.prune(0)
        self.swim.take()

    def tell(self, *messages, source=STRANGER):
        self.swim.receive([(encode_message(message), source) for message in messages], self.now)

    def sent(self):
        """[(to, message)] of the packets, other effects dropped."""
        return [
            (effect.to, decode_message(body))
            for effect in self.swim.take()
            if isinstance(effect, SendPacket)
            for body in open_packet_body(effect.data).messages
        ]

    def until(self, kind):
        """Tick on until something of `kind` is sent; what was sent then."""
        for _ in range(1000):
            self.now = self.swim.next_deadline(self.now)
            self.swim.tick(self.now)
            effects = self.swim.take()
            packets = [
                (effect.to, decode_message(body))
                for effect in effects
                if isinstance(effect, SendPacket)
                for body in open_packet_body(effect.data).messages
            ]
            matches = [effect for effect in effects if isinstance(effect, kind)]
            matches += [(address, message) for address, message in packets if isinstance(message, kind)]
            if matches:
                return matches, effects
        raise AssertionError(f"no {kind.__name__}")

    def lines(self):
        return [effect.message for effect in self.swim.take() if isinstance(effect, LogLine)]
