"""Measure the resident memory of idle agents, and how much 10,000 blocking reads add to it.

    scripts/bench footprint [--against REV] [--reads 10000] [--seconds 3] [--no-consul]

Three servers and a client agent idle for SECONDS. The reads, spread over 100 keys, block on a fresh single server. Then
4,000 reads block on the client agent, which forwards them to the leader. Other load on the machine does not affect the
results. The exit code is 1 if a figure is more than 2 % higher than REV's.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from scripts.lib.bench.frame import CONSUL, OURS, Server, count, fleet, makes, parser
from scripts.lib.bench.rounds import table
from scripts.lib.bench.watches import allow_connections, dial
from scripts.lib.bench.ways import CLIENT, FOLLOWER, LEADER, datacenters

KEYS = [f"watch/{number}" for number in range(100)]
FORWARDED_MAX = 4000
"""The maximum number of forwarded reads. A server accepts 4,096 concurrent calls per agent."""
TOLERANCE = 1.02
REST_S, REST_CPU_S, REST_TIMEOUT_S = 0.5, 0.025, 60.0
"""All reads are assumed to be blocked once the agents use less than REST_CPU_S of CPU time in REST_S seconds."""


def fill(server: Server) -> None:
    """Create the keys that the reads block on."""
    server.transact([{"KV": {"Verb": "set", "Key": key, "Value": "eA=="}} for key in KEYS])


async def growth_kib(agents: Sequence[Server], reads: int) -> list[int]:
    """Return each agent's memory growth in KiB while `reads` reads block on the first agent."""
    index = int(agents[0].call("GET", f"/v1/kv/{KEYS[-1]}").headers["x-consul-index"])
    before = [agent.memory_kib() for agent in agents]
    waiting = await dial(agents[0], [(KEYS[number % len(KEYS)], index) for number in range(reads)])
    try:
        used = 0.0
        async with asyncio.timeout(REST_TIMEOUT_S):
            while (now := sum(agent.cpu_s() for agent in agents)) - used > REST_CPU_S:
                used = now
                await asyncio.sleep(REST_S)
        if ended := sum(not read.is_waiting for read in waiting):
            print(f"{agents[0].name} ended {ended:,} of the {reads:,} blocking reads early", flush=True)
        return [agent.memory_kib() - old for agent, old in zip(agents, before, strict=True)]
    finally:
        for read in waiting:
            read.transport.abort()


def main(arguments: list[str]) -> int:
    """Measure each implementation."""
    options = parser(__doc__, rounds=1, seconds=3)
    options.add_argument("--reads", type=count, default=10_000)
    chosen = options.parse_args(arguments)
    allow_connections(chosen.reads)
    extra = [f"-hcl=limits {{ http_max_conns_per_client = {chosen.reads + 200} }}"]
    forwarded = min(chosen.reads, FORWARDED_MAX)
    kib: dict[str, dict[str, int]] = {}
    with makes(chosen) as found, fleet(chosen) as agents:
        singles = datacenters(agents, found, 1, fill=fill, extra=extra)
        clusters = datacenters(agents, found, 3, client=True, fill=fill, extra=extra)
        time.sleep(chosen.seconds)
        for label, cluster in clusters.items():
            ways = {"leader": LEADER, "follower": FOLLOWER, "client agent": CLIENT}
            kib[label] = {f"idle {role}": cluster.entry(way).memory_kib() for role, way in ways.items()}
        for label, cluster in clusters.items():
            for reads, asked in (
                (chosen.reads, {"a server": singles[label].leader()}),
                (forwarded, {"a client agent": cluster.entry(CLIENT), "that agent's server": cluster.leader()}),
            ):
                grown = asyncio.run(growth_kib(list(asked.values()), reads))
                for (place, agent), size in zip(asked.items(), grown, strict=True):
                    kib[label][f"{reads:,} blocked reads, at {place}"] = size
                    agents.stop(agent)
    rows = []
    for name, ours in kib[OURS].items():
        above = [
            f"above {label}" for label in kib if label not in (OURS, CONSUL) and ours > kib[label][name] * TOLERANCE
        ]
        rows.append(
            {"MiB": name, **{label: f"{kib[label][name] / 1024:.1f}" for label in kib}, "missed": "".join(above)}
        )
    print(f"\n{table(rows)}")
    failed = sum(bool(row["missed"]) for row in rows)
    if chosen.against:
        print(f"\n{len(rows) - failed} passed, {failed} failed")
    return 1 if failed else 0
