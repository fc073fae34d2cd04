"""Shared code for the outage benchmarks: three servers, continuous writes and results with limits.

An outage is measured as a user experiences it. A write is sent every few milliseconds through each remaining server,
without waiting for earlier writes. The outage ends when a write that was sent after the fault is acknowledged.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import os
import statistics
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from scripts.lib.bench.frame import (
    CONSUL,
    FIRST_ADDRESS,
    HTTP_PORT,
    Busy,
    Fleet,
    Make,
    Server,
    fleet,
    makes,
    parser,
    until,
)

SERVERS = 3
SETTLE_TIMEOUT_S = 120.0
SETTLED_FOR_S = 1.5
"""The pause between faults, which lets the effects of the previous fault wear off."""
OUTAGE_MAX_S = 60.0
HINT_S = 2.0
"""Long enough for a client agent to find the leader, which is its worst case here."""
GIVE_UP_S = 1.0
"""The timeout for one write.

A write that hangs on a stopped leader keeps its connection open. A server accepts only 200 connections per address, so
hung writes would lock out later ones.
"""
FLAGS = ("-retry-interval=1s", '-hcl=autopilot{server_stabilization_time="200ms"}')
"""Server flags. The stabilization time only shortens the pauses between faults, as removed servers vote sooner."""


@dataclass(frozen=True)
class Limit:
    """The limits that pyconsul must meet, in seconds."""

    median_s: float
    most_s: float


@dataclass
class Figure:
    """The measured times of one operation."""

    title: str
    limit: Limit | None = None

    def __post_init__(self) -> None:
        self.times: list[float] = []

    @property
    def holds(self) -> bool:
        """Whether the times are within the limit, if there is one."""
        if self.limit is None:
            return True
        return statistics.median(self.times) <= self.limit.median_s and max(self.times) <= self.limit.most_s

    def line(self) -> str:
        """Format the result as one line of output."""
        bound = ""
        if self.limit is not None:
            bound = f"  (limits {self.limit.median_s:g}, {self.limit.most_s:g}{'' if self.holds else '; EXCEEDED'})"
        return (
            f"{self.title:64} median {statistics.median(self.times):6.3f} s  max {max(self.times):6.3f}  "
            f"min {min(self.times):6.3f}  n {len(self.times)}{bound}"
        )


Measure = Callable[[argparse.Namespace, Make, int], Sequence[Figure]]
"""A function that takes (options, make, raft_multiplier) and returns figures with `options.rounds` times each."""


def options_of(doc: str | None) -> argparse.ArgumentParser:
    """Return a parser with the options that the outage benchmarks share."""
    options = parser(doc, rounds=10, seconds=0)
    options.add_argument("--multipliers", type=int, nargs="*", default=[5, 1], help="values of raft_multiplier (5 1)")
    options.add_argument("--consul", action="store_true", help="also measure a real Consul")
    return options


def run(args: argparse.Namespace, measure: Measure) -> int:
    """Measure pyconsul, and Consul if requested, at each multiplier. Return 1 if pyconsul exceeds a limit."""
    args.no_consul = not args.consul
    all_passed = True
    with makes(args) as builds:
        for multiplier in args.multipliers:
            for make in builds:
                busy, before, started_at = Busy(), os.times(), time.monotonic()
                figures = measure(args, make, multiplier)
                after = os.times()
                own_cpu_s = sum(after[:4]) - sum(before[:4])
                for figure in figures:
                    print(f"multiplier {multiplier}, {make.label:7} {figure.line()}", flush=True)
                    all_passed = all_passed and (figure.holds or make.label == CONSUL)
                print(
                    f"    took {time.monotonic() - started_at:.0f} s, "
                    f"others used {busy.others(own_cpu_s) * 100:.0f}% of the "
                    f"machine, load {os.getloadavg()[0]:.1f}",
                    flush=True,
                )
    return 0 if all_passed else 1


@contextlib.contextmanager
def three(options: argparse.Namespace, make: Make, multiplier: int):
    """Yield a fleet and a stable cluster of three servers."""
    with fleet(options, multiplier=multiplier) as agents:
        servers = start_together(agents, make, options.net)
        settle(servers)
        yield agents, servers


def start_together(agents: Fleet, make: Make, net: str, addresses: int = SERVERS) -> list[Server]:
    """Start three servers together. Each tries to join the first `addresses` addresses in the network."""
    joins = [f"-retry-join={net}.{FIRST_ADDRESS + number}" for number in range(addresses)]
    return [agents.start(make, [f"-bootstrap-expect={SERVERS}", *FLAGS, *joins]) for _ in range(SERVERS)]


def leader_address(server: Server) -> str:
    """Return the leader address that this server reports, or "" if it has none or does not respond."""
    status, body = server.tried("GET", "/v1/status/leader")
    return body.decode().strip().strip('"').partition(":")[0] if status == 200 else ""


def leader_among(servers: Sequence[Server]) -> Server:
    """Wait until all servers agree on the leader, and return it."""
    leaders: list[Server] = []

    def agree() -> bool:
        leader_addresses = {leader_address(server) for server in servers}
        leaders[:] = [server for server in servers if leader_addresses == {server.address}]
        return bool(leaders)

    until(agree, SETTLE_TIMEOUT_S, "the servers do not agree on a leader")
    return leaders[0]


def settle(servers: Sequence[Server]) -> Server:
    """Wait until all servers are voters and have the same state. Return the leader."""
    until(lambda: all(_votes(server) == SERVERS for server in servers), SETTLE_TIMEOUT_S, "not all servers are voters")
    leader = leader_among(servers)
    value = str(time.monotonic_ns()).encode()
    until(lambda: _put(leader, value), SETTLE_TIMEOUT_S, "no write")
    until(lambda: all(_has(server, value) for server in servers), SETTLE_TIMEOUT_S, "not all servers have caught up")
    time.sleep(SETTLED_FOR_S)
    return leader_among(servers)


def _votes(server: Server) -> int:
    status, body = server.tried("GET", "/v1/operator/raft/configuration?stale")
    return body.replace(b" ", b"").count(b'"Voter":true') if status == 200 else 0


def _put(server: Server, value: bytes) -> bool:
    return server.tried("PUT", "/v1/kv/settled", value) == (200, b"true")


def _has(server: Server, value: bytes) -> bool:
    return server.tried("GET", "/v1/kv/settled?raw&stale") == (200, value)


class Writers:
    """Sends a write every `every_s` seconds while the block runs, rotating through the servers."""

    def __init__(self, servers: Sequence[Server], *, every_s: float = 0.01) -> None:
        self._servers = list(servers)
        self._every_s = every_s
        self._stop_event = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._write()))
        self.acknowledged: list[tuple[float, float]] = []
        """The send and response times of every successful write."""

    def __enter__(self) -> Writers:
        self._thread.start()
        until(lambda: len(self.acknowledged) > 10, SETTLE_TIMEOUT_S, "no write succeeded before the fault")
        return self

    def __exit__(self, *_: object) -> None:
        self._stop_event.set()
        self._thread.join()

    def outage(self, since: float, fault: float | None = None) -> float:
        """Wait until a write sent after `fault` (default: now) succeeds, and return the time elapsed since `since`.

        The fault must be in effect by that time, because the old leader may have acknowledged an earlier write.
        """
        fault = fault or time.monotonic()
        end = time.monotonic() + OUTAGE_MAX_S
        while True:
            answers = [answered_at for left, answered_at in self.acknowledged if left > fault]
            if answers:
                return min(answers) - since
            if time.monotonic() > end:
                raise TimeoutError(f"no write succeeded for {OUTAGE_MAX_S:.0f} s")
            time.sleep(0.005)

    def longest_gap(self, since: float, until_: float) -> float:
        """Return the longest interval without an acknowledged write between `since` and `until_`."""
        times = [
            since,
            *sorted(answered_at for _, answered_at in self.acknowledged if since < answered_at < until_),
            until_,
        ]
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    async def _write(self) -> None:
        running: set[asyncio.Task[None]] = set()
        number = 0
        while not self._stop_event.is_set():
            task = asyncio.create_task(self._write_once(self._servers[number % len(self._servers)], number))
            running.add(task)
            task.add_done_callback(running.discard)
            number += 1
            await asyncio.sleep(self._every_s)
        for task in list(running):
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)

    async def _write_once(self, server: Server, number: int) -> None:
        left = time.monotonic()
        try:
            async with asyncio.timeout(GIVE_UP_S):
                answer = await self._send_request(server, number)
        except OSError:
            return
        if answer.startswith(b"HTTP/1.1 200") and answer.rstrip().endswith(b"true"):
            self.acknowledged.append((left, time.monotonic()))

    async def _send_request(self, server: Server, number: int) -> bytes:
        reader, writer = await asyncio.open_connection(server.address, HTTP_PORT)
        try:
            writer.write(
                b"PUT /v1/kv/outage/%d HTTP/1.1\r\nHost: bench\r\nContent-Length: 1\r\nConnection: close\r\n\r\nx"
                % (number % 1000)
            )
            return await reader.read()
        finally:
            writer.close()
