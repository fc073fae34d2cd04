"""Measure how long three new servers, started together, take to report a leader and to accept a write.

    scripts/bench bootstrap [--rounds 10] [--multipliers 5 1] [--consul]

Times are measured from two points: the start of the first process, which includes Python's startup, and the first HTTP
response from the slowest server. By then all three are listening, but may not have found each other.
"""

from __future__ import annotations

import argparse
import threading
import time
from collections.abc import Callable

from scripts.lib.bench.frame import Make, Server, fleet
from scripts.lib.bench.outage import SETTLE_TIMEOUT_S, Figure, Limit, leader_address, options_of, run, start_together

LIMIT = Limit(1.5, 1.5)
POLL_S = 0.005


def measure(options: argparse.Namespace, make: Make, multiplier: int) -> list[Figure]:
    """Measure the time to the first leader and the first write."""
    figures = [
        Figure("first leader of three, from the start of the processes", LIMIT),
        Figure("first leader of three, from when all respond to HTTP", LIMIT),
        Figure("first write of three, from the start of the processes"),
    ]
    for _ in range(options.rounds):
        with fleet(options, multiplier=multiplier) as agents:
            started_at = time.monotonic()
            servers = start_together(agents, make, options.net)
            listening = at_once([lambda server=server: _answers(server) for server in servers])
            leader_times = at_once([lambda server=server: leader_address(server) != "" for server in servers])
            write_times = at_once([lambda first=servers[0]: _writes(first)])
            answers = max(listening())
            elected_at = min(leader_times())
            for figure, value in zip(
                figures,
                (elected_at - started_at, max(elected_at - answers, 0.0), write_times()[0] - started_at),
                strict=True,
            ):
                figure.times.append(value)
    return figures


def at_once(looks: list[Callable[[], bool]]) -> Callable[[], list[float]]:
    """Poll each condition in its own thread until all are true. Return the time at which each became true."""
    times: list[float] = [0.0] * len(looks)

    def watch(number: int) -> None:
        end = time.monotonic() + SETTLE_TIMEOUT_S
        while time.monotonic() < end:
            if looks[number]():
                times[number] = time.monotonic()
                return
            time.sleep(POLL_S)

    threads = [threading.Thread(target=watch, args=(number,)) for number in range(len(looks))]
    for thread in threads:
        thread.start()

    def wait() -> list[float]:
        for thread in threads:
            thread.join()
        if not all(times):
            raise TimeoutError("three servers did not come up")
        return times

    return wait


def _answers(server: Server) -> bool:
    return server.tried("GET", "/v1/status/peers")[0] == 200


def _writes(server: Server) -> bool:
    return server.tried("PUT", "/v1/kv/first", b"x") == (200, b"true")


def main(arguments: list[str]) -> int:
    """Run the benchmark and return the exit code."""
    return run(options_of(__doc__).parse_args(arguments), measure)
