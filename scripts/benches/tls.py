"""What TLS costs: calls, reads, writes, handshakes and memory, each beside the same without TLS.

    scripts/bench tls [--rounds 5] [--seconds 3] [--calls 2000] [--against REV]

Of each make two clusters run side by side, one in clear, one with certificates, where servers verify each other. Calls
go to the server port one after the other; reads and writes are wrk's, the writes to the leader of three over plain
HTTP, so that their TLS is raft's. Ratios are with / without TLS, round by round. The bounds: a call may take 1.3 times
as long, reads must keep 0.8 of their rate and writes 0.85, an idle connection may take 24 KiB more, and a handshake no
more processor time than the real agent's.
"""

from __future__ import annotations

import socket
import ssl
import statistics
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from pyconsul_agent.structs.methods import STATUS_PING, Empty
from pyconsul_agent.wire import msgpack
from scripts.benches.frame import OURS, Fleet, Make, Server, fleet, makes, need_wrk, parser, spread, wrk
from scripts.benches.kv import SCRIPT as WRITES
from scripts.benches.rpc import Calls, times
from tests.support.certificates import ServerFiles

HTTP_PORT, HTTPS_PORT = 8500, 8501
IDLE_CONNECTIONS, FIRST_CONNECTIONS = 170, 20
"""Consul takes 200 of one address. The first ones make a process grow once and for all, and do not count."""
CALL_MAX, READ_MIN, WRITE_MIN, IDLE_KIB_MAX = 1.3, 0.8, 0.85, 24.0
REQUEST = b"GET /v1/kv/bench?raw HTTP/1.1\r\nHost: x\r\n\r\n"


def context_of(files: ServerFiles) -> ssl.SSLContext:
    """Of a client that shows the servers' certificate."""
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    made.load_verify_locations(files.ca)
    made.load_cert_chain(files.certificate, files.key)
    made.check_hostname = False
    return made


@dataclass(frozen=True)
class Pair:
    """The same servers without and with TLS; the first of each is asked."""

    make: Make
    plain: list[Server]
    secured: list[Server]


def start(agents: Fleet, make: Make, files: ServerFiles, count: int) -> Pair:
    """Clusters of a make, with a key to read."""
    pair = Pair(make, agents.cluster(make, count), agents.cluster(make, count, files.flags))
    for servers in (pair.plain, pair.secured):
        status, _ = servers[0].request("PUT", "/v1/kv/bench", b"value")
        assert status == 200
    return pair


def cpu_s(server: Server) -> float:
    """Processor seconds of all threads of an agent, to the nanosecond."""
    tasks = Path(f"/proc/{server.pid}/task").glob("*/schedstat")
    return sum(int(task.read_text().split()[0]) for task in tasks) / 1e9


def asked(server: Server, context: ssl.SSLContext | None, session: ssl.SSLSession | None = None) -> socket.socket:
    """A connection to an agent's API on which a key was read."""
    connection = socket.create_connection((server.address, HTTPS_PORT if context else HTTP_PORT), 10)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if context is not None:
        connection = context.wrap_socket(connection, session=session)
    connection.sendall(REQUEST)
    assert connection.recv(4096).startswith(b"HTTP/1.1 200")
    return connection


def handshake_us(server: Server, context: ssl.SSLContext, count: int, *, resume: bool) -> float:
    """Processor time of the agent for a connection with one request."""
    session, before = None, cpu_s(server)
    for _ in range(count):
        with asked(server, context, session) as connection:
            assert isinstance(connection, ssl.SSLSocket)
            assert connection.session_reused == (session is not None)
            session = connection.session if resume else None
    return (cpu_s(server) - before) / count * 1e6


def idle_kib(server: Server, context: ssl.SSLContext | None) -> float:
    """Memory of the agent for a connection that has asked once and stays."""
    opened = [asked(server, context) for _ in range(FIRST_CONNECTIONS)]
    before = server.memory_kib()
    opened += [asked(server, context) for _ in range(IDLE_CONNECTIONS)]
    grown = server.memory_kib() - before
    for connection in opened:
        connection.close()
    return grown / IDLE_CONNECTIONS


def call_s(server: Server, context: ssl.SSLContext | None, count: int) -> float:
    """The median time of a call on the server port."""
    calls, body = Calls(server.address, context), msgpack.encode(Empty())
    try:
        return times(lambda: calls.call(STATUS_PING.name, body), count, [server]).part(50)
    finally:
        calls.close()


def compare(subject: str, pairs: Sequence[Pair], rounds: int, measure: Callable[[list[Server], bool], float]) -> float:
    """Measure each pair, `rounds` times after one that does not count; print the ratios and return ours."""
    ratios: dict[str, list[float]] = {}
    for number in range(rounds + 1):
        for pair in pairs if number % 2 else pairs[::-1]:
            plain, secured = measure(pair.plain, False), measure(pair.secured, True)
            if number:
                ratios.setdefault(pair.make.label, []).append(secured / plain)
    for label, found in ratios.items():
        print(f"tls {subject:<24} {label:<8} with/without {spread(found)}", flush=True)
    return statistics.median(ratios[OURS])


def main(arguments: list[str]) -> int:
    """Measure each make in turn; the exit code is 1 when ours misses a bound."""
    options = parser(__doc__, rounds=5, seconds=3)
    options.add_argument("--calls", type=int, default=2000)
    chosen = options.parse_args(arguments)
    need_wrk()
    missed: list[str] = []

    def demand(subject: str, kept: bool) -> None:
        if not kept:
            missed.append(subject)

    with tempfile.TemporaryDirectory() as folder, makes(chosen) as found:
        files = ServerFiles(Path(folder), https_port=HTTPS_PORT)
        context = context_of(files)
        with fleet(chosen) as agents:
            pairs = [start(agents, make, files, 1) for make in found]
            for pair in pairs:  # first: memory that was used once is not given back
                plain, secured = idle_kib(pair.plain[0], None), idle_kib(pair.secured[0], context)
                print(f"tls {'idle connection':<24} {pair.make.label:<8} {plain:.0f} KiB, with TLS {secured:.0f} KiB")
                demand("idle connection", pair.make.label != OURS or secured - plain <= IDLE_KIB_MAX)
            shaken = {}
            for pair in pairs:
                full, again = (handshake_us(pair.secured[0], context, 200, resume=resume) for resume in (False, True))
                print(
                    f"tls {'handshake and request':<24} {pair.make.label:<8} cpu {full:.0f} us, resumed {again:.0f} us"
                )
                shaken[pair.make.label] = full
            demand("handshake", shaken[OURS] <= shaken.get("consul", shaken[OURS]))
            ratio = compare(
                "call on the server port", pairs, chosen.rounds,
                lambda servers, secured: call_s(servers[0], context if secured else None, chosen.calls),
            )  # fmt: skip
            demand("call", ratio <= CALL_MAX)

            def reads(servers: list[Server], secured: bool) -> float:
                base = f"https://{servers[0].address}:{HTTPS_PORT}" if secured else ""
                return wrk(servers, "/v1/kv/bench", chosen.seconds, base=base).rate

            demand("reads", compare("reads a second", pairs, chosen.rounds, reads) >= READ_MIN)
        with fleet(chosen) as agents:
            pairs = [start(agents, make, files, 3) for make in found]
            ratio = compare(
                "writes a second", pairs, chosen.rounds,
                lambda servers, secured: wrk(servers, "/", chosen.seconds, script=WRITES).rate,
            )  # fmt: skip
            demand("writes", ratio >= WRITE_MIN)
    print(f"missed: {', '.join(missed)}" if missed else "all bounds are kept", flush=True)
    return int(bool(missed))
