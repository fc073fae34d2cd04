"""Kill one, two or all three servers, and restart them with their data at new addresses.

    scripts/bench moved [--rounds 10] [--multipliers 5 1] [--count 1 2 3] [--consul]

The result is the time until every server knows a leader and accepts a write. It is measured both from the start of the
new processes and from the first HTTP response of the slowest one. Consul takes up to 90 s when two servers move.
"""

from __future__ import annotations

import argparse
import time

from scripts.lib.bench.frame import Make, Server, fleet, until
from scripts.lib.bench.outage import (
    SERVERS,
    SETTLE_TIMEOUT_S,
    Figure,
    Limit,
    leader_address,
    options_of,
    run,
    settle,
    start_together,
)

LIMIT = Limit(10.0, 10.0)
POLL_S = 0.02


def measure(options: argparse.Namespace, make: Make, multiplier: int) -> list[Figure]:
    """Measure the recovery time for each number of moved servers."""
    return [figure for count in options.count for figure in _moved(options, make, multiplier, count)]


def _moved(options: argparse.Namespace, make: Make, multiplier: int, count: int) -> list[Figure]:
    text = f"{count} of {SERVERS} servers moved, leader and writes"
    from_start, after = Figure(f"{text}, from their start", LIMIT), Figure(f"{text}, from first response", LIMIT)
    with fleet(options, multiplier=multiplier) as agents:
        addresses = SERVERS + count * options.rounds
        servers = start_together(agents, make, options.net, addresses)
        for number in range(options.rounds):
            settle(servers)
            moving = [(number + offset) % SERVERS for offset in range(count)]
            for index in moving:
                agents.stop(servers[index])
            started_at = time.monotonic()
            for index in moving:
                servers[index] = agents.again(servers[index], new_address=True)
            until(lambda: all(_listens(server) for server in servers), SETTLE_TIMEOUT_S, "no answer")
            up = time.monotonic()
            _until_healed(servers, number)
            from_start.times.append(time.monotonic() - started_at)
            after.times.append(time.monotonic() - up)
            print(f"    {count} moved, round {number + 1}: {from_start.times[-1]:.2f} s", flush=True)
    return [from_start, after]


def _until_healed(servers: list[Server], number: int) -> None:
    end = time.monotonic() + SETTLE_TIMEOUT_S
    while not (
        all(leader_address(server) for server in servers) and all(_writes(target, number) for target in servers)
    ):
        if time.monotonic() > end:
            raise TimeoutError("no leader after the move")
        time.sleep(POLL_S)


def _listens(server: Server) -> bool:
    return server.tried("GET", "/v1/agent/self")[0] == 200


def _writes(server: Server, number: int) -> bool:
    return server.tried("PUT", f"/v1/kv/moved/{number}/{server.name}", b"x") == (200, b"true")


def main(arguments: list[str]) -> int:
    """Run the benchmark and return the exit code."""
    options = options_of(__doc__)
    options.add_argument(
        "--count", type=int, nargs="*", default=[1, 2, 3], help="number of servers that move together (1 2 3)"
    )
    return run(options.parse_args(arguments), measure)
