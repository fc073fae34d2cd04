"""Suspend the leader of three servers with SIGSTOP, and measure the time until a write succeeds.

    scripts/bench pause [--rounds 10] [--multipliers 5 1] [--consul]

Writes go through a server and through a client agent. The suspended process is resumed before the next round.
"""

from __future__ import annotations

import argparse
import signal
import time
from functools import partial
from pathlib import Path

from scripts.lib.bench.frame import Make, Server, until
from scripts.lib.bench.outage import HINT_S, Figure, Limit, Writers, options_of, run, settle, three
from tests.support.processes import STOP_TIMEOUT_S

LIMITS = {1: Limit(2.0, 4.0), 5: Limit(8.0, 12.0)}
"""Limits by Raft multiplier. A stopped process looks the same as a slow one until the heartbeat timeout."""


def measure(options: argparse.Namespace, make: Make, multiplier: int) -> list[Figure]:
    """Measure the length of the outage in each round."""
    figure = Figure("SIGSTOP of the leader until the next write", LIMITS.get(multiplier))
    at_client = Figure("the same through a client agent", LIMITS.get(multiplier))
    with three(options, make, multiplier) as (agents, servers):
        client = agents.client(make, servers)
        for _ in range(options.rounds):
            leader = settle(servers)
            followers = [server for server in servers if server is not leader]
            with Writers(followers) as writers, Writers([client]) as client_writers:
                time.sleep(HINT_S)
                since = time.monotonic()
                leader.signal(signal.SIGSTOP)
                until(partial(_stopped, leader), STOP_TIMEOUT_S, "the leader did not stop")
                try:
                    stopped_at = time.monotonic()
                    figure.times.append(writers.outage(since))
                    at_client.times.append(client_writers.outage(since, stopped_at))
                finally:
                    leader.signal(signal.SIGCONT)
    return [figure, at_client]


def _stopped(server: Server) -> bool:
    return Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


def main(arguments: list[str]) -> int:
    """Run the benchmark and return the exit code."""
    return run(options_of(__doc__).parse_args(arguments), measure)
