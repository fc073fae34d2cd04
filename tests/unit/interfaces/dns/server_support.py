"""What test_server.py shares with other tests."""

import asyncio
import random

from conformance.dns.cases import Catalog
from conformance.dns.replies import packet
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.interfaces.dns.server import DNSServer
from pyconsul_agent.wire import dns
from tests.support.loops import run_sim
from tests.support.memory_net import Clock, Recorder

HOST, CLIENT, UPSTREAM, PORT = "10.0.0.1", "10.0.0.2", "10.0.0.9", 8600

REPLAYED_SCENARIOS = [
    "ingress-lookup", "addr-names", "domain-alt", "domain-custom", "edns",
    "limit-udp-answer-zero", "malformed", "node-lookup",
    "node-meta-txt", "node-meta-txt-off", "opcodes-classes", "reverse", "service-addresses", "service-checks",
    "service-standard", "service-tags", "service-upper-name", "service-weights", "truncate-txt", "ttl-service",
    "zone-apex", "many-instances-uncompressed", "many-instances-tcp-limit",
]  # fmt: skip


class Setup:
    """A server at HOST with a client beside it."""

    def __init__(self, world, caller, config, **kwargs):
        self.net = world.network.host(HOST)
        self.client = world.network.host(CLIENT)
        self.log = Recorder()
        self.server = DNSServer(
            self.net,
            caller,
            config,
            Clock(),
            random.Random(1),
            self.log,
            token_bytes=random.Random(2).randbytes,
            **kwargs,
        )

    async def __aenter__(self):
        await self.server.start([(HOST, PORT)])
        return self

    async def __aexit__(self, *_):
        await self.server.stop()
        await self.server.stop()  # twice does no harm

    async def udp(self, data, wait_s=40.0):
        """The reply, or None."""
        replies = asyncio.Queue()
        socket = await self.client.datagrams(lambda reply, _: replies.put_nowait(reply), CLIENT, 0)
        try:
            socket.send(data, (HOST, PORT))
            async with asyncio.timeout(wait_s):
                return await replies.get()
        except TimeoutError:
            return None
        finally:
            socket.close()

    async def tcp(self, data, wait_s=40.0):
        reader, writer = await open_stream(self.client, HOST, PORT)
        try:
            writer.write(len(data).to_bytes(2, "big") + data)
            async with asyncio.timeout(wait_s):
                return await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
        except TimeoutError, EOFError:
            return None
        finally:
            writer.close()

    async def ask(self, name, type_="A", **fields):
        reply = await self.udp(packet({"name": name, "type": type_, **fields}))
        return None if reply is None else dns.parse_message(reply)


class Upstream:
    """A resolver with one answer for everything, or a chosen misbehaviour."""

    def __init__(self, world, answer=b"\xc0\x00\x02\x01", *, rcode=0, mangle=lambda reply: [reply]):
        self.net = world.network.host(UPSTREAM)
        self.answer, self.rcode, self.mangle, self.seen = answer, rcode, mangle, []

    async def __aenter__(self):
        def receive(data, from_):
            query = dns.parse_query(data)
            self.seen.append((query, from_))
            record = dns.Record(query.name, 1, 60, (self.answer,))
            reply = dns.Message(query.id, dns.QR | dns.RA | dns.RD | self.rcode, (query.name, query.type, 1), [record])
            for message in self.mangle(reply):
                self.socket.send(message if isinstance(message, bytes) else dns.pack(message), from_)

        self.socket = await self.net.datagrams(receive, UPSTREAM, 53)
        return self

    async def __aexit__(self, *_):
        self.socket.close()


RECURSING = DNSConfig(node_name="golden", recursors=((UPSTREAM, 53),))


def recursive(work, config=RECURSING, catalog=None, **options):
    async def main(world):
        async with Upstream(world, **options) as upstream, Setup(world, catalog or Catalog(), config) as setup:
            await work(setup, upstream)

    run_sim(1, main)
