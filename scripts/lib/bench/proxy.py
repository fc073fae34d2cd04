"""Measure the built-in proxy's throughput and memory: `scripts/bench proxy`. Needs Linux and takes about 15 s.

The measured process runs a public listener and a plain asyncio TCP relay on one event loop. The caller, the application
and the agent run in this process. Throughput is calculated from the measured process's CPU time, which gives its speed
on a dedicated core. The wall-clock figure also includes the caller's TLS and any other load on the machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import statistics
import subprocess
import sys
import threading
import time
from pathlib import Path

from pyconsul_agent.env.descriptors import raise_limit
from pyconsul_agent.env.loops import loop_factory
from tests.support.processes import ROOT

HOST = "127.25.28.31"
APPLICATION, PLAIN, PUBLIC = ((HOST, port) for port in (21000, 21001, 21002))
MIB = 1 << 20
ROUNDS, ROUND_MIB = 5, 128
CONNECTIONS = 1000
SHARE_MIN, MEMORY_MIB_MAX = 0.4, 40


class PlainEnd(asyncio.Protocol):
    def __init__(self, other=None):
        self.other = other

    def connection_made(self, transport):
        self.transport = transport
        if self.other is None:
            self.dialing = asyncio.create_task(self.dial())

    async def dial(self):
        loop = asyncio.get_running_loop()
        self.other, _ = await loop.create_connection(lambda: PlainEnd(self.transport), *APPLICATION)

    def data_received(self, data):
        self.other.write(data)

    def pause_writing(self):
        self.other.pause_reading()

    def resume_writing(self):
        self.other.resume_reading()

    def connection_lost(self, error):
        self.other.close()


async def measured(url: str) -> None:
    """Run the measured process, which replies to each input line with its CPU time."""
    from pyconsul_agent import Consul
    from pyconsul_agent.api.caller import Caller
    from pyconsul_agent.api.connect.routes import LocalService
    from pyconsul_agent.proxy.config import Listener, ProxyConfig
    from pyconsul_agent.proxy.running import Proxy
    from tests.support.mesh import log_into

    plain_server = await asyncio.get_running_loop().create_server(PlainEnd, sock=socket.create_server(PLAIN))
    async with plain_server, Consul(url) as consul, Proxy(Caller(consul), log_into([])) as proxy:
        await proxy.apply(ProxyConfig("db", (Listener(PUBLIC, LocalService(APPLICATION, 10)),)))
        while await asyncio.to_thread(sys.stdin.readline):
            print(time.process_time(), flush=True)


def processor_s(child) -> float:
    print(file=child.stdin, flush=True)
    return float(child.stdout.readline())


def resident_mib(child) -> float:
    return int(Path(f"/proc/{child.pid}/status").read_text().partition("VmRSS:")[2].split()[0]) / 1024


@contextlib.contextmanager
def ends(application, context):
    """Connect and yield the caller's and application's sockets. Without a TLS context, use the plain relay."""
    sock = socket.create_connection(PUBLIC if context else PLAIN)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with context.wrap_socket(sock) if context else sock as caller, application.accept()[0] as accepted:
        accepted.sendall(b"!")
        receive(caller, 1)
        yield caller, accepted


def receive(sock, count: int) -> None:
    buffer = bytearray(min(count, MIB))
    while count:
        size = sock.recv_into(buffer)
        assert size, "closed early"
        count -= size


def transfer(child, sender, receiver) -> tuple[float, float]:
    """Transfer data and return the throughput in MiB per CPU second and per wall-clock second."""
    block = bytes(MIB)
    thread = threading.Thread(target=lambda: [sender.sendall(block) for _ in range(ROUND_MIB)])
    cpu_before, started_at = processor_s(child), time.perf_counter()
    thread.start()
    receive(receiver, ROUND_MIB * MIB)
    thread.join()
    return ROUND_MIB / (processor_s(child) - cpu_before), ROUND_MIB / (time.perf_counter() - started_at)


def throughput(child, application, context, name: str, order: int) -> bool:
    with ends(application, context) as tls_ends, ends(application, None) as plain_ends:
        rounds = [transfer(child, *tls_ends[::order]) + transfer(child, *plain_ends[::order]) for _ in range(ROUNDS)]
    proxy_rate, ours_clock, relay_rate, theirs_clock = map(statistics.median, zip(*rounds, strict=True))
    print(
        f"{name}: {proxy_rate:.0f} MiB/s, plain relay {relay_rate:.0f}: "
        f"{proxy_rate / relay_rate:.0%} (goal {SHARE_MIN:.0%}); "
        f"wall clock {ours_clock:.0f} and {theirs_clock:.0f}: {ours_clock / theirs_clock:.0%}"
    )
    return proxy_rate / relay_rate >= SHARE_MIN


def memory(child, application, context) -> list[bool]:
    cpu_before, before, results = processor_s(child), resident_mib(child), []
    with contextlib.ExitStack() as stack:
        pairs = [stack.enter_context(ends(application, context)) for _ in range(CONNECTIONS)]
        print(f"a new connection: {(processor_s(child) - cpu_before) / CONNECTIONS * 1000:.1f} ms of processor time")
        for kib in (1, 64):
            for pair in pairs:
                for sender, receiver in (pair, pair[::-1]):
                    sender.sendall(bytes(kib << 10))
                    receive(receiver, kib << 10)
            growth_mib = resident_mib(child) - before
            print(
                f"{CONNECTIONS} connections after {kib} KiB each way: {growth_mib:.1f} MiB (goal {MEMORY_MIB_MAX}) "
                f"on top of {before:.0f}"
            )
            results.append(growth_mib <= MEMORY_MIB_MAX)
    return results


def main(arguments: list[str]) -> int:
    from pyconsul_agent import sync

    if arguments:
        raise SystemExit(__doc__)
    raise_limit()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "cwd": ROOT}
    with (
        sync.Agent(connect={"enabled": True}) as agent,
        sync.tls("web", url=agent.url) as tls,
        socket.create_server(APPLICATION) as application,
        subprocess.Popen([sys.executable, "-m", __name__, agent.url], **pipes) as child,
    ):
        application.settimeout(30)
        setup = (child, application, tls.client_context("db"))
        results = [*memory(*setup), throughput(*setup, "decrypting", 1), throughput(*setup, "encrypting", -1)]
    return int(not all(results))


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(measured(sys.argv[1]))
