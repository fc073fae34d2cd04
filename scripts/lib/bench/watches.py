"""Measure the cost of many blocking HTTP queries on one server, and how fast a write wakes them.

scripts/bench watches [--watches 10000] [--keys 100] [--writes 50] [--against REV]

Watches are spread over the keys, so one write wakes exactly WATCHES / KEYS of them. The bytes per watch are derived
from the growth in the server's resident memory. Wake-up time runs from just before the write until the watcher receives
its response. The watchers run in this process and share the server's CPUs. At the end, all connections are closed
simultaneously.
"""

from __future__ import annotations

import asyncio
import json
import resource
import sys
import time

from scripts.lib.bench.frame import HTTP_PORT, Make, Server, fleet, makes, parser

SETTLE_S = 3.0
GONE_TIMEOUT_S = 30.0
DIALS_AT_ONCE = 100
SPARE_FILES = 2
"""An allowance for other files that the server opens during the run."""


class Watch(asyncio.Protocol):
    """A blocking query that is repeated with the new index after each response."""

    def __init__(self, host: str, key: str, index: int) -> None:
        self._request_template = f"GET /v1/kv/{key}?index=%d&wait=600s HTTP/1.1\r\nHost: {host}\r\n\r\n"
        self.key, self.index = key, index
        self.woken_at = 0.0
        self.transport: asyncio.Transport | None = None
        self._seen = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.ask()

    @property
    def is_waiting(self) -> bool:
        """Whether the watch is connected and has not received a response yet."""
        return not (self._seen or self.woken_at or self.transport is None or self.transport.is_closing())

    def ask(self) -> None:
        """Send a query that blocks until there is a change after the last index seen."""
        assert self.transport is not None
        self._seen = b""
        self.transport.write((self._request_template % self.index).encode())

    def data_received(self, data: bytes) -> None:
        self._seen += data
        head, end, body = self._seen.partition(b"\r\n\r\n")
        if not end or not body.endswith(b"]"):
            return
        self.woken_at = time.perf_counter()
        line = next(line for line in head.split(b"\r\n") if line.lower().startswith(b"x-consul-index:"))
        self.index = int(line.partition(b":")[2])
        self.ask()


async def watch(server: Server, watches: int, keys: int, writes: int) -> list[tuple[str, float]]:
    """Run the benchmark on one server and return the results."""
    names = [f"watch/{number}" for number in range(keys)]
    indexes = {}
    for name in names:
        server.request("PUT", f"/v1/kv/{name}", b"x")
        _, body = server.request("GET", f"/v1/kv/{name}")
        indexes[name] = int(json.loads(body)[0]["ModifyIndex"])
    await asyncio.sleep(SETTLE_S)
    files, before = server.descriptors(), server.memory_kib()
    watchers = await dial(server, [(names[number % keys], indexes[names[number % keys]]) for number in range(watches)])
    await asyncio.sleep(SETTLE_S)
    kib_per_watch = (server.memory_kib() - before) / watches
    delays, spurious_wakes = await wakes(server, names, watchers, writes)
    for watcher in watchers:
        assert watcher.transport is not None
        watcher.transport.abort()
    started_at = time.perf_counter()
    while server.descriptors() > files + SPARE_FILES and time.perf_counter() - started_at < GONE_TIMEOUT_S:
        await asyncio.sleep(0.02)
    return [
        ("KiB each", kib_per_watch),
        ("wake-up p50 ms", delays[len(delays) // 2] * 1000),
        ("wake-up p99 ms", delays[len(delays) * 99 // 100] * 1000),
        ("missed in 0.5 s", float(writes * watches // keys - len(delays))),
        ("others woken", float(spurious_wakes)),
        (f"gone s (of {GONE_TIMEOUT_S:.0f})", time.perf_counter() - started_at),
    ]


async def dial(server: Server, wanted: list[tuple[str, int]]) -> list[Watch]:
    """Open a connection with a blocking query for each (key, index)."""
    loop = asyncio.get_running_loop()
    watchers: list[Watch] = []
    for begin in range(0, len(wanted), DIALS_AT_ONCE):
        part = [Watch(server.address, *query) for query in wanted[begin : begin + DIALS_AT_ONCE]]
        await asyncio.gather(
            *(loop.create_connection(lambda watcher=watcher: watcher, server.address, HTTP_PORT) for watcher in part)
        )
        watchers += part
    return watchers


async def wakes(server: Server, names: list[str], watchers: list[Watch], writes: int) -> tuple[list[float], int]:
    """Return the sorted wake-up delays of the affected watchers, and the number of other watchers that woke."""
    delays: list[float] = []
    spurious_wakes = 0
    for number in range(writes):
        name, started_at = names[number % len(names)], time.perf_counter()
        await asyncio.to_thread(server.request, "PUT", f"/v1/kv/{name}", b"y%d" % number)
        await asyncio.sleep(0.5)
        woken = [watcher for watcher in watchers if watcher.woken_at > started_at]
        delays += [watcher.woken_at - started_at for watcher in woken if watcher.key == name]
        spurious_wakes += sum(watcher.key != name for watcher in woken)
    return sorted(delays) or [float("inf")], spurious_wakes


def allow_connections(count: int) -> None:
    """Raise the open file limit so that this process and its agents can open `count` connections, or exit."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    required_files = count + 2000
    if hard_limit != resource.RLIM_INFINITY and hard_limit < required_files:
        sys.exit(f"bench: needs {required_files} open files, the limit is {hard_limit}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (required_files, hard_limit))


def main(arguments: list[str]) -> int:
    """Measure each implementation."""
    options = parser(__doc__, rounds=1, seconds=0)
    options.add_argument("--watches", type=int, default=10_000)
    options.add_argument("--keys", type=int, default=100)
    options.add_argument("--writes", type=int, default=50)
    args = options.parse_args(arguments)
    allow_connections(args.watches)
    with makes(args) as builds, fleet(args) as agents:

        def measure(make: Make) -> list[tuple[str, float]]:
            (server,) = agents.cluster(
                make, extra=[f"-hcl=limits {{ http_max_conns_per_client = {args.watches + 200} }}"]
            )
            rows = asyncio.run(watch(server, args.watches, args.keys, args.writes))
            agents.stop(server)
            return rows

        for make in builds:
            for name, value in measure(make):
                print(f"watches {make.label:<8} {name:<18} {value:10.2f}", flush=True)
    return 0
