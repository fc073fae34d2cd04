"""Fuzzes the DNS server with every recorded message, first unchanged and then mutated.

The server object is called without sockets, in UDP and TCP mode, with and without recursors. The recursors' replies are
mutated too. A recorded malformed message must get the recorded reaction. Any message must get either no reply or one
that follows docs/reference/dns.md#limits and #sizes. It must never cause an exception, a logged error, a leaked task or
unbounded memory growth.
"""

from __future__ import annotations

import asyncio
import gc
import random
import resource
from pathlib import Path

import dnslib

from conformance.dns.cases import CASES, Catalog, load, make_dns_config, register
from conformance.dns.replies import diff_reply, normalise_reply, packet, with_intended_replies
from pyconsul_agent.aio.inline import PendingResult
from pyconsul_agent.errors import DialRefused
from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.interfaces.dns.server import DNSServer
from pyconsul_agent.wire import dns
from tests.support.memory_net import Clock, Recorder

PEER = ("192.0.2.7", 5353)
RECURSOR = ("192.0.2.53", 53)
RECORDED = ("malformed", "opcodes-classes", "edns", "zone-apex")
MUTATIONS_MAX = 4
GROWTH_BYTES_MAX = 24 * 1024 * 1024
"""The memory growth allowed after the first tenth of the run, to cover allocator noise.

This excludes the prepared replies, whose memory is bounded.
"""

ORACLE_EVERY = 10
TCP_EVERY = 5
REPORTED_MAX = 5
RCODES = frozenset({dns.NOERROR, dns.FORMERR, dns.SERVFAIL, dns.NXDOMAIN, dns.NOTIMP, dns.REFUSED})


class Net:
    """A network of one DNS server and its recursor, which answers with mutations of a good reply."""

    def __init__(self, draw: random.Random) -> None:
        self.draw = draw

    async def serve_udp(self, try_fast_reply, receive, host, port):
        self.quick, self.receive = try_fast_reply, receive
        return self

    async def datagrams(self, receive, host, port, *, connected=None):
        return Upstream(self.draw, receive, connected[0])

    async def connect(self, factory, host, port, **options):
        raise DialRefused("dial tcp: connection refused")

    def close(self):
        """Nothing to close."""


class Upstream:
    """A connected socket to the recursor."""

    local = ("10.0.0.1", 40000)

    def __init__(self, draw, receive, peer):
        self.draw, self.receive, self.peer = draw, receive, peer

    def send(self, data, to):
        reply = bytearray(data)
        reply[2] |= 0x80
        if len(data) > 16 and not data[6:12].strip(b"\0"):
            reply[6:8] = b"\0\1"
            reply += b"\xc0\x0c\0\1\0\1\0\0\0\1\0\4\x0a\0\0\1"
        loop = asyncio.get_running_loop()
        for _ in range(self.draw.randrange(3)):
            loop.call_soon(self.receive, mutated(bytes(reply), self.draw, (bytes(reply),)), self.peer)

    def close(self):
        """Nothing to close."""


def _is_bare(reply: bytes) -> bool:
    """Return whether a reply contains only a header and, optionally, an OPT record."""
    message = dns.parse_message(reply)
    types = [record.type for record in (*message.answers, *message.authority, *message.additional)]
    return message.question is None and types in ([], [dns.OPT])


def mutated(data: bytes, draw: random.Random, corpus) -> bytes:
    """Return `data` with a few random mutations."""
    out = bytearray(data)
    for _ in range(draw.randint(1, MUTATIONS_MAX)):
        position = draw.randrange(len(out)) if out else 0
        kind = draw.randrange(9)
        if kind == 0 and out:
            out[position] ^= 1 << draw.randrange(8)
        elif kind == 1 and out:
            out[position] = draw.choice((0, 1, 0x3F, 0x40, 0xC0, 0xFF, draw.randrange(256)))
        elif kind == 2:
            del out[position:]
        elif kind == 3:
            out[position:position] = draw.randbytes(draw.randrange(1, 9))
        elif kind == 4:
            out[position : position + 2] = bytes((0xC0 | draw.randrange(2), draw.randrange(64)))  # a pointer
        elif kind == 5:
            out += out[position:]
        elif kind == 6:
            other = draw.choice(corpus)
            out[position:] = other[draw.randrange(len(other) + 1) :]
        elif kind == 7 and len(out) >= 12:
            out[draw.randrange(4, 12)] = draw.choice((0, 0, 1, 1, 2, 255))  # counts
        elif len(out) > 12:
            out[12:12] = bytes((63,)) + draw.randbytes(63)  # a longer name
    return bytes(out[:65535])


def wrong(data: bytes, reply: bytes | None, *, tcp: bool, recursors: bool) -> str | None:
    """Describe any problem with a reply to `data`, using only rules that do not depend on the catalog."""
    if len(data) < 12 or data[2] & 0x80:
        return None if reply is None else "an answer to what is no query"
    if reply is None:
        return None  # the reply was dropped because it cannot be encoded
    if len(reply) < 12 or reply[:2] != data[:2] or not reply[2] & 0x80:
        return "no reply to this query"
    opcode, rcode = data[2] & 0x78, reply[3] & 15
    counts = [int.from_bytes(data[offset : offset + 2], "big") for offset in (4, 6, 8, 10)]
    if opcode not in (0, 0x20):
        return None if rcode == dns.NOTIMP and _is_bare(reply) else "no bare NOTIMP"
    if counts[0] != 1 or counts[1] > 1 or counts[2] > 1 or counts[3] > 2:
        return None if rcode == dns.FORMERR and _is_bare(reply) else "no bare FORMERR"
    if rcode not in RCODES and not recursors:  # a recursor's response code is passed through
        return f"rcode {rcode}"
    message = dns.parse_message(reply)
    query = dns.parse_query(data)
    if isinstance(query, dns.Query) and query.name is not None:
        name, *kind = message.question or ("", 0, 0)  # a recursor may change the letter case
        if (name.lower(), kind) != (query.name.lower(), [query.type, query.cls]):
            return f"question {message.question}"
        largest = max(512, query.edns.udp_size if query.edns else 0)
        if not tcp and len(reply) > largest and len(message.answers) > 1:
            return f"{len(reply)} octets"
    elif isinstance(query, bytes) and reply != query:
        return "another rejection"
    return None


def read_by_another(reply: bytes) -> None:
    """Raise if an independent library cannot parse the reply, provided that it supports the reply's names."""
    try:
        dnslib.DNSRecord.parse(reply)
    except dnslib.DNSError as error:
        if "Invalid label" not in str(error):
            raise


class Run:
    """A fuzzing run against one server."""

    def __init__(self, seed: int, catalog: Catalog, config: DNSConfig, seeds) -> None:
        self.draw = random.Random(seed)
        self.seeds = seeds
        self.has_recursors = bool(config.recursors)
        self.log = Recorder()
        self.net = Net(self.draw)
        self.server = DNSServer(
            self.net, catalog, config, Clock(), self.draw, self.log, token_bytes=self.draw.randbytes, local=Always()
        )
        self.problems: list[str] = []

    async def ask(self, data: bytes, *, tcp: bool = False) -> bytes | None:
        if tcp:
            pending: PendingResult[bytes | None] = PendingResult(asyncio.get_running_loop())
            self.server._answer_stream([data], [pending], PEER)
            return await pending
        reply = self.net.quick(data)
        if reply is not None:
            return reply
        replies: list[bytes] = []
        self.net.receive(data, PEER, replies.append)
        while self.server._in_flight:
            await asyncio.wait([in_flight.job for in_flight in self.server._in_flight])
        return replies[0] if replies else None

    async def one(self, number: int) -> None:
        data = mutated(self.draw.choice(self.seeds), self.draw, self.seeds)
        tcp = number % TCP_EVERY == 0
        try:
            reply = await self.ask(data, tcp=tcp)
            problem = wrong(data, reply, tcp=tcp, recursors=self.has_recursors)
            if problem is None and reply is not None and number % ORACLE_EVERY == 0:
                read_by_another(reply)
        except Exception as error:  # any exception is a finding
            problem = f"{type(error).__name__}: {error}"
        if self.log.messages("error"):
            problem = f"logged: {self.log.lines[-1]}"
        self.log.lines.clear()
        if problem:
            self.problems.append(f"message {number}: {problem}: {data.hex()}")


class Always:
    """A local catalog that never changes."""

    def catalog_age_s(self):
        return 0.0

    def watch_coordinates(self, on_change):
        self.moved = on_change

    def watch_catalog(self, on_change):
        self.changed = on_change

    def is_notified_of(self, secret):
        return True


def recorded_queries() -> list[bytes]:
    """Return all messages in the recordings."""
    packets = {}
    for path in sorted(CASES.glob("*.json")):
        for step in load(path.stem)["steps"]:
            spec = step.get("dns") or step.get("spread")
            if spec and "$" not in str(spec):
                packets[packet(spec)] = None
    return list(packets)


def filled() -> Catalog:
    """Return a catalog with entries that mutated queries can match."""
    catalog = Catalog()
    for name in ("service-standard", "service-addresses", "node-lookup", "many-instances"):
        for step in load(name)["steps"]:
            if "http" in step:
                register(catalog, step)
    return catalog


async def replay(name: str) -> list[str]:
    """Send a recorded case's messages unchanged, and report where the reaction differs."""
    case, catalog, lines = with_intended_replies(name, load(name)), Catalog(), []
    run_ = Run(1, catalog, make_dns_config(case), ())
    await run_.server._listen_udp("", 0)
    for number, step in enumerate(case["steps"]):
        if "http" in step:
            register(catalog, step)
        elif "dns" in step and "query." not in step["dns"].get("name", "") and not step.get("match"):
            spec = step["dns"]
            reply = await run_.ask(packet(spec), tcp=spec.get("transport") == "tcp")
            actual = (
                {"outcome": "timeout"} if reply is None else normalise_reply(reply, spec, ports={8300: "${a.server}"})
            )
            for section in ("answer", "authority"):
                for record in actual.get(section, []):
                    if record["type"] == "SOA":
                        record["data"]["serial"] = "$NOW"
            lines += [f"{name} step {number}: {line}" for line in diff_reply(step["expect"], actual)]
    return lines


def resident_bytes() -> int:
    """Return this process's current resident memory in bytes."""
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * resource.getpagesize()


async def mutate(run_: Run, count: int) -> int:
    """Send `count` mutations, and return the memory growth in bytes after the first tenth."""
    await run_.server._listen_udp("", 0)
    first = 0
    for number in range(count):
        if number == count // 10:
            gc.collect()
            first = resident_bytes()
        await run_.one(number)
        assert len(run_.problems) < REPORTED_MAX, run_.problems
    gc.collect()
    assert not run_.server._in_flight
    return resident_bytes() - first
