"""Make the leader of three servers leave, and measure the longest gap in writes and the duration of the call.

    scripts/bench leave [--rounds 10] [--multipliers 5 1] [--consul]

The call is `PUT /v1/agent/leave`. Writes go through the other two servers and a client agent. The server that left is
restarted and becomes a voter again before the next round.
"""

from __future__ import annotations

import argparse
import http.client
import time

from scripts.lib.bench.frame import Make, Server
from scripts.lib.bench.outage import HINT_S, Figure, Limit, Writers, options_of, run, settle, three
from tests.support.processes import HTTP_PORT, STOP_TIMEOUT_S

GAP, CALL = Limit(0.2, 0.2), Limit(8.0, 8.0)
AFTERWARDS_S = 0.5


def leave(server: Server) -> None:
    """Ask the server to leave, and wait for the response."""
    connection = http.client.HTTPConnection(server.address, HTTP_PORT, timeout=60)
    try:
        connection.request("PUT", "/v1/agent/leave")
        answer = connection.getresponse()
        body = answer.read()
    finally:
        connection.close()
    if answer.status != 200:
        raise RuntimeError(f"leave: {answer.status} {body!r}")


def measure(options: argparse.Namespace, make: Make, multiplier: int) -> list[Figure]:
    """Measure the gaps in writes and the duration of each leave call."""
    gaps, calls = Figure("leave of the leader, longest time without a write", GAP), Figure("leave of the leader", CALL)
    at_client = Figure("the same gap through a client agent", GAP)
    with three(options, make, multiplier) as (agents, servers):
        client = agents.client(make, servers)
        for _ in range(options.rounds):
            leader = settle(servers)
            followers = [server for server in servers if server is not leader]
            with Writers(followers) as writers, Writers([client]) as client_writers:
                time.sleep(HINT_S)
                since = time.monotonic()
                leave(leader)
                calls.times.append(time.monotonic() - since)
                time.sleep(AFTERWARDS_S)
                gaps.times.append(writers.longest_gap(since, time.monotonic()))
                at_client.times.append(client_writers.longest_gap(since, time.monotonic()))
            leader.wait(STOP_TIMEOUT_S)
            servers[servers.index(leader)] = agents.again(leader)
    return [gaps, at_client, calls]


def main(arguments: list[str]) -> int:
    """Run the benchmark and return the exit code."""
    return run(options_of(__doc__).parse_args(arguments), measure)
