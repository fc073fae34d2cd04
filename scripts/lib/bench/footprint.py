"""Measure the private memory of idle agents, and how much 10,000 blocking reads add to it.

    scripts/bench footprint [--against REV] [--reads 10000] [--seconds 3] [--no-consul]

Three servers and a client agent idle for SECONDS. The reads, spread over 100 keys, block on a fresh single server. Then
4,000 reads block on the client agent, which forwards them to the leader. Other load on the machine does not affect the
results. The exit code is 1 if a figure is more than 2 % higher than REV's.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from scripts.lib.bench.frame import (
    CONSUL,
    DIALS_AT_ONCE,
    OURS,
    Server,
    allow_connections,
    count,
    fleet,
    makes,
    parser,
    private_mib,
)
from scripts.lib.bench.rounds import table
from scripts.lib.bench.ways import CLIENT, FOLLOWER, LEADER, datacenters
from tests.support.processes import HTTP_PORT

KEYS = [f"watch/{number}" for number in range(100)]
FORWARDED_MAX = 4000
"""The maximum number of forwarded reads. A server accepts 4,096 concurrent calls per agent."""
TOLERANCE = 1.02
REST_S, REST_CPU_S, REST_TIMEOUT_S = 0.5, 0.025, 60.0
"""All reads are assumed to be blocked once the agents use less than REST_CPU_S of CPU time in REST_S seconds."""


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


def fill(server: Server) -> None:
    """Create the keys that the reads block on."""
    server.transact([{"KV": {"Verb": "set", "Key": key, "Value": "eA=="}} for key in KEYS])


async def growth_mib(agents: Sequence[Server], read_count: int) -> list[float]:
    """Return each agent's memory growth in MiB while `read_count` reads block on the first agent."""
    index = int(agents[0].call("GET", f"/v1/kv/{KEYS[-1]}").headers["x-consul-index"])
    before = [private_mib(agent) for agent in agents]
    blocked_reads = await dial(agents[0], [(KEYS[number % len(KEYS)], index) for number in range(read_count)])
    try:
        last_cpu_s = 0.0
        async with asyncio.timeout(REST_TIMEOUT_S):
            while (now := sum(agent.cpu_s() for agent in agents)) - last_cpu_s > REST_CPU_S:
                last_cpu_s = now
                await asyncio.sleep(REST_S)
        if ended_count := sum(not read.is_waiting for read in blocked_reads):
            print(f"{agents[0].name} ended {ended_count:,} of the {read_count:,} blocking reads early", flush=True)
        return [private_mib(agent) - old for agent, old in zip(agents, before, strict=True)]
    finally:
        for read in blocked_reads:
            read.transport.abort()


def main(arguments: list[str]) -> int:
    """Measure each implementation."""
    options = parser(__doc__, rounds=1, seconds=3)
    options.add_argument("--reads", type=count, default=10_000)
    args = options.parse_args(arguments)
    allow_connections(args.reads)
    extra = [f"-hcl=limits {{ http_max_conns_per_client = {args.reads + 200} }}"]
    forwarded_reads = min(args.reads, FORWARDED_MAX)
    mib: dict[str, dict[str, float]] = {}
    with makes(args) as builds, fleet(args) as agents:
        singles = datacenters(agents, builds, 1, fill=fill, extra=extra)
        clusters = datacenters(agents, builds, 3, client=True, fill=fill, extra=extra)
        time.sleep(args.seconds)
        for label, cluster in clusters.items():
            routes = {"leader": LEADER, "follower": FOLLOWER, "client agent": CLIENT}
            mib[label] = {f"idle {role}": private_mib(cluster.entry(route)) for role, route in routes.items()}
        for label, cluster in clusters.items():
            for read_count, targets in (
                (args.reads, {"a server": singles[label].leader()}),
                (forwarded_reads, {"a client agent": cluster.entry(CLIENT), "that agent's server": cluster.leader()}),
            ):
                growths_mib = asyncio.run(growth_mib(list(targets.values()), read_count))
                for (location, agent), size in zip(targets.items(), growths_mib, strict=True):
                    mib[label][f"{read_count:,} blocked reads, at {location}"] = size
                    agents.stop(agent)
    rows = []
    for name, our_mib in mib[OURS].items():
        excesses = [
            f"above {label}" for label in mib if label not in (OURS, CONSUL) and our_mib > mib[label][name] * TOLERANCE
        ]
        rows.append({"MiB": name, **{label: f"{mib[label][name]:.1f}" for label in mib}, "missed": "".join(excesses)})
    print(f"\n{table(rows)}")
    failure_count = sum(bool(row["missed"]) for row in rows)
    if args.against:
        print(f"\n{len(rows) - failure_count} passed, {failure_count} failed")
    return 1 if failure_count else 0
