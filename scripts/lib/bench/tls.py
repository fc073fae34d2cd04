"""Measure the overhead of TLS on RPC calls, reads, writes, handshakes and memory.

    scripts/bench tls [--rounds 5] [--seconds 3] [--calls 2000] [--against REV]

Each implementation runs two clusters: one unencrypted, and one whose servers verify each other's certificates. RPC
calls go to the server port sequentially. wrk generates the reads and writes. Writes go to the leader of three servers
over plain HTTP, so they measure only Raft's TLS. Ratios are with / without TLS, per round.

Limits: a call may take 1.3 times as long, reads must keep 0.8 of their rate and writes 0.85, an idle connection may use
24 KiB more, and a handshake may use no more CPU time than Consul's.
"""

from __future__ import annotations

import socket
import ssl
import statistics
import struct
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from pyconsul_agent.structs.methods import STATUS_PING, Empty
from pyconsul_agent.wire import msgpack, netrpc
from pyconsul_agent.wire.netrpc import FirstByte, MessageReader, ResponseHeader
from scripts.lib.bench.frame import OURS, Fleet, Make, Server, fleet, makes, need, parser, spread, wrk
from scripts.lib.bench.kv import SCRIPT as WRITES
from tests.support.certificates import ServerFiles
from tests.support.processes import SERVER_PORT

HTTP_PORT, HTTPS_PORT = 8500, 8501
IDLE_CONNECTIONS, FIRST_CONNECTIONS = 170, 20
"""Consul accepts 200 connections per address. The first few cause one-time memory growth and are not counted."""
CALL_MAX, READ_MIN, WRITE_MIN, IDLE_KIB_MAX = 1.3, 0.8, 0.85, 24.0
REQUEST = b"GET /v1/kv/bench?raw HTTP/1.1\r\nHost: x\r\n\r\n"
FRAME = struct.Struct(">BBHLL")
DATA, WINDOW, PING = 0, 1, 2
SYN, ACK, GONE = 1, 2, 4 | 8
WINDOW_BYTES = 64 * 1024
"""A window update is sent after this many bytes. The peer may send four times as much."""


class Calls:
    """A minimal yamux client with one stream to a server port, for a single caller."""

    def __init__(self, address: str, tls: ssl.SSLContext | None = None) -> None:
        self._socket = socket.create_connection((address, SERVER_PORT), 10)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self._socket.sendall(bytes([FirstByte.TLS]))
            self._socket = tls.wrap_socket(self._socket)
        self._socket.sendall(bytes([FirstByte.YAMUX]) + FRAME.pack(0, WINDOW, SYN, 1, 0))
        self._reader = MessageReader(ResponseHeader)
        self._buffer = bytearray()
        self._unread = 0
        self._seq = 0

    def call(self, method: str, body: bytes) -> bytes:
        """Make one call and return the reply. Raises RuntimeError with the server's error."""
        self._seq += 1
        request = netrpc.encode_request(self._seq, method, body)
        self._socket.sendall(FRAME.pack(0, DATA, 0, 1, len(request)) + request)
        while (answer := self._reader.next()) is None:
            self._take()
        header, reply = answer
        if header.error or header.seq != self._seq:
            raise RuntimeError(f"{method}: {header}")
        return reply

    def _take(self) -> None:
        data = self._socket.recv(65536)
        if not data:
            raise ConnectionError("the server closed the connection")
        self._buffer += data
        while len(self._buffer) >= FRAME.size:
            _, kind, flags, number, length = FRAME.unpack_from(self._buffer)
            if kind == DATA:
                if len(self._buffer) < FRAME.size + length:
                    return
                self._reader.feed(bytes(self._buffer[FRAME.size : FRAME.size + length]))
                self._unread += length
                del self._buffer[:length]
            elif kind == PING and flags & SYN:
                self._socket.sendall(FRAME.pack(0, PING, ACK, 0, length))
            if flags & GONE and number:
                raise ConnectionError("the server closed the stream")
            del self._buffer[: FRAME.size]
        if self._unread >= WINDOW_BYTES:
            self._socket.sendall(FRAME.pack(0, WINDOW, 0, 1, self._unread))
            self._unread = 0

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()


def median_s(call: Callable[[], object], count: int) -> float:
    """Return the median duration of `count` sequential calls, after a warm-up with a tenth as many."""
    for _ in range(count // 10):
        call()
    durations: list[float] = []
    for _ in range(count):
        started_at = time.perf_counter()
        call()
        durations.append(time.perf_counter() - started_at)
    return statistics.median_high(durations)


def context_of(files: ServerFiles) -> ssl.SSLContext:
    """Return a client TLS context that presents the servers' certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(files.ca)
    context.load_cert_chain(files.certificate, files.key)
    context.check_hostname = False
    return context


@dataclass(frozen=True)
class Pair:
    """Two equivalent clusters, without and with TLS. Requests go to the first server in each."""

    make: Make
    plain: list[Server]
    secured: list[Server]


def start(agents: Fleet, make: Make, files: ServerFiles, count: int) -> Pair:
    """Start both clusters for an implementation, and write a key to read."""
    pair = Pair(make, agents.cluster(make, count), agents.cluster(make, count, files.flags))
    for servers in (pair.plain, pair.secured):
        status, _ = servers[0].request("PUT", "/v1/kv/bench", b"value")
        assert status == 200
    return pair


def cpu_s(server: Server) -> float:
    """Return the CPU seconds of all of an agent's threads, with nanosecond resolution."""
    tasks = Path(f"/proc/{server.pid}/task").glob("*/schedstat")
    return sum(int(task.read_text().split()[0]) for task in tasks) / 1e9


def asked(server: Server, context: ssl.SSLContext | None, session: ssl.SSLSession | None = None) -> socket.socket:
    """Connect to an agent's API, read a key and return the open connection."""
    connection = socket.create_connection((server.address, HTTPS_PORT if context else HTTP_PORT), 10)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if context is not None:
        connection = context.wrap_socket(connection, session=session)
    connection.sendall(REQUEST)
    assert connection.recv(4096).startswith(b"HTTP/1.1 200")
    return connection


def handshake_us(server: Server, context: ssl.SSLContext, count: int, *, resume: bool) -> float:
    """Return the agent's CPU time for a connection with one request, in microseconds."""
    session, before = None, cpu_s(server)
    for _ in range(count):
        with asked(server, context, session) as connection:
            assert isinstance(connection, ssl.SSLSocket)
            assert connection.session_reused == (session is not None)
            session = connection.session if resume else None
    return (cpu_s(server) - before) / count * 1e6


def idle_kib(server: Server, context: ssl.SSLContext | None) -> float:
    """Return the agent's memory use per connection that is idle after one request, in KiB."""
    connections = [asked(server, context) for _ in range(FIRST_CONNECTIONS)]
    before = server.memory_kib()
    connections += [asked(server, context) for _ in range(IDLE_CONNECTIONS)]
    growth_kib = server.memory_kib() - before
    for connection in connections:
        connection.close()
    return growth_kib / IDLE_CONNECTIONS


def call_s(server: Server, context: ssl.SSLContext | None, count: int) -> float:
    """Return the median duration of a call on the server port."""
    calls, body = Calls(server.address, context), msgpack.encode(Empty())
    try:
        return median_s(lambda: calls.call(STATUS_PING.name, body), count)
    finally:
        calls.close()


def compare(subject: str, pairs: Sequence[Pair], rounds: int, measure: Callable[[list[Server], bool], float]) -> float:
    """Measure each pair `rounds` times after a warm-up. Print the ratios and return pyconsul's."""
    ratios: dict[str, list[float]] = {}
    for number in range(rounds + 1):
        for pair in pairs if number % 2 else pairs[::-1]:
            without_tls, with_tls = measure(pair.plain, False), measure(pair.secured, True)
            if number:
                ratios.setdefault(pair.make.label, []).append(with_tls / without_tls)
    for label, samples in ratios.items():
        print(f"tls {subject:<24} {label:<8} with/without {spread(samples)}", flush=True)
    return statistics.median(ratios[OURS])


def main(arguments: list[str]) -> int:
    """Measure each implementation in turn. Return 1 if pyconsul misses a limit."""
    options = parser(__doc__, rounds=5, seconds=3)
    options.add_argument("--calls", type=int, default=2000)
    args = options.parse_args(arguments)
    need("wrk")
    missed_limits: list[str] = []

    def demand(subject: str, within_limit: bool) -> None:
        if not within_limit:
            missed_limits.append(subject)

    with tempfile.TemporaryDirectory() as folder, makes(args) as builds:
        files = ServerFiles(Path(folder), https_port=HTTPS_PORT)
        context = context_of(files)
        with fleet(args) as agents:
            pairs = [start(agents, make, files, 1) for make in builds]
            for pair in pairs:  # measure memory first, because a process does not release it after use
                without_tls, with_tls = idle_kib(pair.plain[0], None), idle_kib(pair.secured[0], context)
                print(
                    f"tls {'idle connection':<24} {pair.make.label:<8} {without_tls:.0f} KiB, "
                    f"with TLS {with_tls:.0f} KiB"
                )
                demand("idle connection", pair.make.label != OURS or with_tls - without_tls <= IDLE_KIB_MAX)
            shaken = {}
            for pair in pairs:
                full, resumed = (handshake_us(pair.secured[0], context, 200, resume=resume) for resume in (False, True))
                print(
                    f"tls {'handshake and request':<24} {pair.make.label:<8} cpu {full:.0f} us, "
                    f"resumed {resumed:.0f} us"
                )
                shaken[pair.make.label] = full
            demand("handshake", shaken[OURS] <= shaken.get("consul", shaken[OURS]))
            ratio = compare(
                "call on the server port", pairs, args.rounds,
                lambda servers, with_tls: call_s(servers[0], context if with_tls else None, args.calls),
            )  # fmt: skip
            demand("call", ratio <= CALL_MAX)

            def reads(servers: list[Server], with_tls: bool) -> float:
                base = f"https://{servers[0].address}:{HTTPS_PORT}" if with_tls else ""
                return wrk(servers, "/v1/kv/bench", args.seconds, base=base).rate

            demand("reads", compare("reads per second", pairs, args.rounds, reads) >= READ_MIN)
        with fleet(args) as agents:
            pairs = [start(agents, make, files, 3) for make in builds]
            ratio = compare(
                "writes per second", pairs, args.rounds,
                lambda servers, with_tls: wrk(servers, "/", args.seconds, script=WRITES).rate,
            )  # fmt: skip
            demand("writes", ratio >= WRITE_MIN)
    print(f"missed: {', '.join(missed_limits)}" if missed_limits else "all limits met", flush=True)
    return int(bool(missed_limits))
