"""Run a long mixed workload on three servers and a client agent, and check that memory use levels off.

    scripts/bench soak [--minutes 30] [--rate 5]

Each round writes, reads, locks, registers, watches and queries DNS. Names are never reused, which exposes any table
that never drops entries. The size of the state stays constant. The run fails if an agent's memory in the last sixth of
the run is more than 3 % and 2 MiB higher than in the fourth sixth.
"""

from __future__ import annotations

import json
import socket
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from dnslib import DNSRecord

from scripts.lib.bench.frame import OURS, Make, Server, fleet, parser
from tests.support.processes import ROOT

DNS_PORT = 8600
KEPT = 50
"""The number of rounds before a key or service is deleted."""
SAMPLE_S = 2.0
GROWTH_MAX, GROWTH_FREE_MIB = 0.03, 2.0
SHORT_MEMORIES = ("-hcl=raft_snapshot_threshold=2048", "-hcl=raft_trailing_logs=1024")
"""Flags that make Raft's bounded structures fill up long before the halfway point."""


def ask(agent: Server, method: str, path: str, body: object = None) -> bytes:
    """Send a request that must succeed, and return the response body."""
    status, answer = agent.request(method, path, None if body is None else json.dumps(body).encode())
    if status != 200:
        raise RuntimeError(f"{method} {path} at {agent.name}: {status} {answer[:300]!r}")
    return answer


def one_round(agent: Server, client: Server, number: int, threads: ThreadPoolExecutor) -> None:
    """Send all the common kinds of request to `agent`. Services are registered on the client agent."""
    key = f"/v1/kv/soak/{number}"
    ask(agent, "PUT", key, "x" * 200)
    index = json.loads(ask(agent, "GET", key))[0]["ModifyIndex"]
    watcher = threads.submit(ask, agent, "GET", f"{key}?index={index}&wait=5s")
    session = json.loads(ask(agent, "PUT", "/v1/session/create", {"TTL": "30s", "LockDelay": "0s"}))["ID"]
    ask(agent, "PUT", f"{key}?acquire={session}", number)
    ask(agent, "PUT", f"/v1/session/renew/{session}")
    ask(agent, "PUT", f"/v1/session/destroy/{session}")
    watcher.result()
    service = {"ID": f"s{number}", "Name": f"web{number % 5}", "Port": 80, "Check": {"TTL": "1h"}}
    ask(client, "PUT", "/v1/agent/service/register", service)
    ask(client, "PUT", f"/v1/agent/check/pass/service:s{number}")
    for query in ("passing", "cached", f"stale&filter=Service.Port!={number}"):
        ask(agent, "GET", f"/v1/health/service/web{number % 5}?{query}")
    ask(agent, "GET", "/v1/kv/soak/?keys&consistent")
    with socket.socket(type=socket.SOCK_DGRAM) as link:
        link.settimeout(10)
        for name in (f"web{number % 5}", f"absent{number}"):
            link.sendto(DNSRecord.question(f"{name}.service.consul", "SRV").pack(), (agent.address, DNS_PORT))
            link.recv(4096)
    if number >= KEPT:
        ask(agent, "DELETE", f"/v1/kv/soak/{number - KEPT}")
        ask(client, "PUT", f"/v1/agent/service/deregister/s{number - KEPT}")


def is_flat(name: str, samples: list[float]) -> bool:
    """Print an agent's memory use in each sixth of the run, and return whether it leveled off."""
    sixths = [
        statistics.median(samples[len(samples) * part // 6 : len(samples) * (part + 1) // 6]) for part in range(6)
    ]
    flat = sixths[5] - sixths[3] <= max(GROWTH_FREE_MIB, sixths[3] * GROWTH_MAX)
    print(f"{name:<10}{''.join(f'{median:8.1f}' for median in sixths)}  MiB  {'flat' if flat else 'GROWS'}")
    return flat


def main(arguments: list[str]) -> int:
    """Run the benchmark and return the exit code."""
    arg_parser = parser(__doc__, rounds=1, seconds=0)
    arg_parser.add_argument("--minutes", type=float, default=30.0, help="at least 1 (30)")
    arg_parser.add_argument("--rate", type=float, default=5.0, help="rounds per second, each with 17 requests (5)")
    options = arg_parser.parse_args(arguments)
    make = Make(OURS, (options.python, "-m", "pyconsul_agent"), ROOT)
    with fleet(options, multiplier=5) as agents, ThreadPoolExecutor(1) as threads:
        servers = agents.cluster(make, 3, SHORT_MEMORIES)
        client = agents.client(make, servers)
        all_agents = [*servers, client]
        samples: list[list[float]] = []
        number, started_at = 0, time.monotonic()
        while (elapsed_s := time.monotonic() - started_at) < max(1.0, options.minutes) * 60:
            one_round(client if number % 2 else servers[number // 2 % 3], client, number, threads)
            number += 1
            if elapsed_s >= len(samples) * SAMPLE_S:
                samples.append([agent.memory_kib() / 1024 for agent in all_agents])
            time.sleep(max(0.0, started_at + number / options.rate - time.monotonic()))
    print(f"{number} rounds")
    names = ("leader", "follower", "follower", "client")
    verdicts = [is_flat(name, [row[column] for row in samples]) for column, name in enumerate(names)]
    return int(not all(verdicts))
