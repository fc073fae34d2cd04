"""Measure RPC round-trip times on loopback, both directly on the server port and through a client agent.

    scripts/bench rpc [--rounds 5] [--calls 2000] [--against REV]

The load generator speaks yamux and msgpack to each implementation's server port, and calls Status.Ping and KVS.Get
sequentially on one stream. It also GETs a key from a client agent over one connection, which covers HTTP, the client's
own work and its RPC to the server. Times are per-round medians. The per-round ratio of pyconsul to Consul must stay
below 1.5. The agents' CPU time per call is also shown, since other load affects it less.
"""

from __future__ import annotations

import http.client
import socket
import ssl
import statistics
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from pyconsul_agent.structs.base import Duration
from pyconsul_agent.structs.methods import KVS_GET, STATUS_PING, Empty
from pyconsul_agent.structs.requests import IndexedDirEntries, KeyRequest
from pyconsul_agent.wire import msgpack, netrpc
from pyconsul_agent.wire.netrpc import FirstByte, MessageReader, ResponseHeader
from scripts.lib.bench.frame import HTTP_PORT, OURS, Busy, Make, Server, fleet, makes, parser, spread

RPC_PORT = 8300
LIMIT = 1.5
FRAME = struct.Struct(">BBHLL")
DATA, WINDOW, PING = 0, 1, 2
SYN, ACK, GONE = 1, 2, 4 | 8
WINDOW_BYTES = 64 * 1024
"""A window update is sent after this many bytes. The peer may send four times as much."""
KEY = b"bench/rpc"


class Calls:
    """A minimal yamux client with one stream to a server port, for a single caller."""

    def __init__(self, address: str, tls: ssl.SSLContext | None = None) -> None:
        self._socket = socket.create_connection((address, RPC_PORT), 10)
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


@dataclass(frozen=True)
class Times:
    """The sorted call durations and the agents' CPU time per call, in seconds."""

    each: list[float]
    cpu_s: float

    def part(self, hundredth: int) -> float:
        """Return a percentile of the durations."""
        return self.each[len(self.each) * hundredth // 100]


def times(call: Callable[[], object], count: int, agents: Sequence[Server]) -> Times:
    """Time `count` sequential calls, after a warm-up with a tenth as many."""
    for _ in range(count // 10):
        call()
    durations: list[float] = []
    cpu = sum(agent.cpu_s() for agent in agents)
    for _ in range(count):
        started_at = time.perf_counter()
        call()
        durations.append(time.perf_counter() - started_at)
    return Times(sorted(durations), (sum(agent.cpu_s() for agent in agents) - cpu) / count)


def measure(server: Server, client: Server, count: int) -> dict[str, Times]:
    """Return the times for each kind of call."""
    get = msgpack.encode(KeyRequest(datacenter="dc1", key=KEY, max_query_time=Duration(0)))
    calls = Calls(server.address)
    try:
        entries = msgpack.decode(IndexedDirEntries, calls.call(KVS_GET.name, get)).entries
        assert entries and entries[0].key == KEY
        timings = {
            "Status.Ping": times(lambda: calls.call(STATUS_PING.name, msgpack.encode(Empty())), count, [server]),
            "KVS.Get": times(lambda: calls.call(KVS_GET.name, get), count, [server]),
        }
    finally:
        calls.close()
    for name, agent in (("GET at the server", server), ("GET at the client", client)):
        connection = http.client.HTTPConnection(agent.address, HTTP_PORT, timeout=10)

        def ask(connection: http.client.HTTPConnection = connection) -> None:
            connection.request("GET", f"/v1/kv/{KEY.decode()}")
            answer = connection.getresponse()
            assert answer.read().startswith(b"[") and answer.status == 200

        timings[name] = times(ask, count, [server, client])
        connection.close()
    return timings


def main(arguments: list[str]) -> int:
    """Measure each implementation in turn. Return 1 if a call takes more than LIMIT times as long as Consul's."""
    options = parser(__doc__, rounds=5, seconds=0)
    options.add_argument("--calls", type=int, default=2000)
    args = options.parse_args(arguments)
    rounds: dict[str, list[dict[str, Times]]] = {}
    with makes(args) as builds, fleet(args) as agents:
        pairs: list[tuple[Make, Server, Server]] = []
        for make in builds:
            (server,) = agents.cluster(make)
            client = agents.client(make, [server])
            status, _ = server.request("PUT", f"/v1/kv/{KEY.decode()}", b"x" * 64)
            assert status == 200
            pairs.append((make, server, client))
        busy, cpu_before = Busy(), sum(agent.cpu_s() for _, *pair in pairs for agent in pair) + time.process_time()
        for number in range(args.rounds):
            for make, server, client in pairs if number % 2 else pairs[::-1]:
                rounds.setdefault(make.label, []).append(measure(server, client, args.calls))
        own_cpu_s = sum(agent.cpu_s() for _, *pair in pairs for agent in pair) + time.process_time() - cpu_before
        others_share = busy.others(own_cpu_s)
    limit_missed = False
    for name in rounds[OURS][0]:
        for label, results in rounds.items():
            p50, p99 = ([result[name].part(part) for result in results] for part in (50, 99))
            cpu = statistics.median(result[name].cpu_s for result in results)
            line = f"rpc {name:<18} {label:<8} p50 {statistics.median(p50) * 1e6:6.0f} us p99 " \
                   f"{statistics.median(p99) * 1e6:6.0f} us cpu {cpu * 1e6:4.0f} us"  # fmt: skip
            if label != OURS:
                our_medians = [result[name].part(50) for result in rounds[OURS]]
                ratios = [our_median / their_median for our_median, their_median in zip(our_medians, p50, strict=True)]
                line += f"  ours/{label} {spread(ratios)}"
                limit_missed = limit_missed or (label == "consul" and statistics.median(ratios) > LIMIT)
            print(line, flush=True)
    print(
        f"others used {others_share * 100:.0f}% of the machine; limit {LIMIT}: {'missed' if limit_missed else 'kept'}"
    )
    return int(limit_missed)
