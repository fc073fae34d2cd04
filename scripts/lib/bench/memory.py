"""Measure a single server's private memory when idle, after writing keys, and after a restart.

scripts/bench memory [--keys 100000] [--bytes 100] [--against REV]
"""

from __future__ import annotations

import base64
import http.client
import json
import time

from scripts.lib.bench.frame import HTTP_PORT, OURS, Make, Server, fleet, leader_of, makes, parser, private_mib, until

PER_TXN = 64
"""The maximum number of operations in a transaction."""


def fill(server: Server, keys: int, size: int) -> None:
    """Write `keys` keys with values of `size` bytes."""
    connection = http.client.HTTPConnection(server.address, HTTP_PORT, timeout=30)
    for begin in range(0, keys, PER_TXN):
        operations = [
            {"KV": {"Verb": "set", "Key": f"bench/{number % 100:02}/{number:08}",
                    "Value": base64.b64encode(b"%08d" % number * (size // 8 + 1))[: -(-size // 3) * 4].decode()}}
            for number in range(begin, min(begin + PER_TXN, keys))
        ]  # fmt: skip
        connection.request("PUT", "/v1/txn", json.dumps(operations))
        answer = connection.getresponse()
        body = answer.read()
        assert answer.status == 200, (answer.status, body[:300])
    connection.close()


def main(arguments: list[str]) -> int:
    """Measure each implementation."""
    options = parser(__doc__, rounds=1, seconds=0)
    options.add_argument("--keys", type=int, default=100_000)
    options.add_argument("--bytes", type=int, default=100)
    args = options.parse_args(arguments)
    figures: dict[str, list[tuple[str, float]]] = {}
    with makes(args) as builds, fleet(args) as agents:

        def measure(make: Make) -> list[tuple[str, float]]:
            (server,) = agents.cluster(make)
            rows = [("idle MiB", private_mib(server))]
            started_at = time.perf_counter()
            fill(server, args.keys, args.bytes)
            rows.append(("fill s", time.perf_counter() - started_at))
            rows.append((f"with {args.keys} keys MiB", private_mib(server)))
            agents.stop(server)
            started_at = time.perf_counter()
            restarted = agents.restart(server)
            until(lambda: leader_of(restarted) != "", 60, "no leader after the restart")
            until(lambda: restarted.request("GET", "/v1/kv/bench/00/00000000")[0] == 200, 60, "the keys are gone")
            rows.append(("restart until keys load s", time.perf_counter() - started_at))
            rows.append(("after the restart MiB", private_mib(restarted)))
            agents.stop(restarted)
            return rows

        for make in builds:
            figures[make.label] = measure(make)
    for number, (name, ours) in enumerate(figures[OURS]):
        comparisons = [f"{label} {rows[number][1]:.2f}, ours/{label} {ours / rows[number][1]:.2f}"
                  for label, rows in figures.items() if label != OURS]  # fmt: skip
        print(f"memory, {name}: ours {ours:.2f}" + "".join(f"; {text}" for text in comparisons), flush=True)
    return 0
