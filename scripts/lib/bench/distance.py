"""Measure how soon a follower shows a change, and how long requests take, when the servers are apart.

    scripts/bench distance [--rounds 5] [--rtt 2,40] [--against REV]

Each implementation runs three servers with default timing, in the network namespaces of `scripts/torture`, which
needs root. Packets between servers are delayed, but the requests to them are not. Changes are made at the leader, and
their time runs from the start of the request. Each figure is a median, in milliseconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import http.client
import json
import random
import selectors
import socket
import statistics
import struct
import sys
import tempfile
import time
import uuid
from argparse import Namespace
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from scripts.lib.bench.frame import (
    DNS_GIVE_UP_S,
    DNS_PAUSE_S,
    DNS_REPLY_S,
    OURS,
    Fleet,
    Make,
    Server,
    makes,
    parser,
    spread,
)
from scripts.lib.torture import inside
from scripts.lib.torture.net import SUBNET, Net, Slowness
from tests.support.processes import DNS_PORT, HTTP_PORT

SERVERS = 3
SAMPLES = 9
DEFAULT_MULTIPLIER = 5
SETTLE_S = (0.2, 0.3)
"""The pause before a change, in which followers learn of the last one. It varies, to be out of step with heartbeats."""
WRITER_PAUSE_S = (0.005, 0.05)


class DistantFleet(Fleet):
    """Starts each server in a namespace of its own."""

    def __init__(self, net: Net, folder: Path) -> None:
        super().__init__(SUBNET, folder, DEFAULT_MULTIPLIER)
        self._network = net
        self._numbers = iter(net.ips)

    def start(self, make: Make, flags: Sequence[str]) -> Server:
        number = next(self._numbers)
        entering_make = dataclasses.replace(make, command=(*self._network.enter(number), *make.command))
        return self._launch(entering_make, f"{make.label}-{number}", self._network.ips[number], flags)


def connect(server: Server) -> contextlib.closing[http.client.HTTPConnection]:
    return contextlib.closing(http.client.HTTPConnection(server.address, HTTP_PORT, timeout=30))


def read_response(connection: http.client.HTTPConnection) -> http.client.HTTPResponse:
    """Read a response. Raises RuntimeError unless it is a success."""
    response = connection.getresponse()
    body = response.read()
    if response.status != 200:
        raise RuntimeError(f"status {response.status}: {body[:200]!r}")
    return response


def question(number: int, name: str) -> bytes:
    """Build a DNS query for a service's addresses."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in f"{name}.service.consul".split("."))
    return struct.pack(">HHHHHH", number, 0x0100, 1, 0, 0, 0) + labels + b"\0" + struct.pack(">HH", 1, 1)


def visible_after(register: http.client.HTTPConnection, sock: socket.socket, name: str) -> float:
    """Register a service and return the seconds until it resolves in DNS. Raises TimeoutError."""
    body = json.dumps({"Name": name, "Port": 80})
    started_at = time.perf_counter()
    register.request("PUT", "/v1/agent/service/register", body)
    answer = register.getresponse()
    answer.read()
    assert answer.status == 200, answer.status
    number = 0
    while time.perf_counter() - started_at < DNS_GIVE_UP_S:
        number += 1
        sock.send(question(number, name))
        try:
            reply = sock.recv(4096)
        except TimeoutError:
            continue
        if struct.unpack_from(">H", reply)[0] == number and struct.unpack_from(">H", reply, 6)[0] > 0:
            return time.perf_counter() - started_at
        time.sleep(DNS_PAUSE_S)
    raise TimeoutError(f"{name} did not appear")


def dns_times(leader: Server, follower: Server) -> list[float]:
    times = []
    with connect(leader) as connection, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(DNS_REPLY_S)
        sock.connect((follower.address, DNS_PORT))
        for _ in range(SAMPLES):
            time.sleep(random.uniform(*SETTLE_S))
            times.append(visible_after(connection, sock, uuid.uuid4().hex))
    return times


def watcher_times(leader: Server, follower: Server) -> list[float]:
    def change() -> None:
        service = {"Service": "web", "Meta": {"build": uuid.uuid4().hex}}
        leader.put(
            "/v1/catalog/register", json.dumps({"Node": "m", "Address": "127.0.0.1", "Service": service}).encode()
        )

    times = []
    change()
    with connect(follower) as watcher:
        watcher.request("GET", "/v1/health/service/web")
        response = read_response(watcher)
        for _ in range(SAMPLES):
            watcher.request("GET", f"/v1/health/service/web?stale&index={response.headers['X-Consul-Index']}")
            time.sleep(random.uniform(*SETTLE_S))
            started_at = time.perf_counter()
            change()
            response = read_response(watcher)
            times.append(time.perf_counter() - started_at)
    return times


def write_times(writers: int, leader: Server, _: Server) -> list[float]:
    def write(number: int) -> list[float]:
        times = []
        with connect(leader) as connection:
            for _ in range(2 * SAMPLES):
                time.sleep(random.uniform(*WRITER_PAUSE_S))
                started_at = time.perf_counter()
                connection.request("PUT", f"/v1/kv/writer{number}", uuid.uuid4().hex)
                read_response(connection)
                times.append(time.perf_counter() - started_at)
        return times

    with ThreadPoolExecutor(writers) as threads:
        return [seconds for times in threads.map(write, range(writers)) for seconds in times]


CASES: dict[str, Callable[[Server, Server], list[float]]] = {
    "a registration in a follower's DNS": dns_times,
    "a change at a follower's watcher": watcher_times,
    "one writer": partial(write_times, 1),
    "16 writers": partial(write_times, 16),
}


def measure(options: Namespace, builds: Sequence[Make], net: Net) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="bench-", dir=options.data) as scratch,
        contextlib.closing(DistantFleet(net, Path(scratch))) as agents,
    ):
        clusters = {make.label: agents.cluster(make, SERVERS) for make in builds}
        for rtt_ms in map(float, options.rtt.split(",")):
            for number in net.ips:
                net.slow(number, Slowness(delay_s=rtt_ms / 2000, jitter_s=0, loss=0, reorder=0))
            for name, case in CASES.items():
                medians: dict[str, list[float]] = {label: [] for label in clusters}
                for _ in range(options.rounds):
                    for label, (leader, follower, _) in clusters.items():
                        medians[label].append(1000 * statistics.median(case(leader, follower)))
                for label, rounds in medians.items():
                    ratios = [theirs / ours for theirs, ours in zip(rounds, medians[OURS], strict=True)]
                    print(
                        f"{rtt_ms:g} ms apart, {name}, {label}: {spread(rounds)} ms, ratio {spread(ratios)}", flush=True
                    )


async def relay_and_measure(options: Namespace, builds: Sequence[Make]) -> None:
    with contextlib.closing(Net(SERVERS * len(builds), random.Random(1))) as net:
        net.up()
        await asyncio.to_thread(measure, options, builds, net)


def main(arguments: list[str]) -> int:
    """Measure the implementations in turns."""
    arg_parser = parser(__doc__, rounds=5, seconds=0)
    arg_parser.add_argument("--rtt", default="2,40", help="round trips between the servers, in ms (2,40)")
    options = arg_parser.parse_args(arguments)
    if not inside.is_inside() and (reason := inside.why_not()):
        sys.exit(f"bench: {reason}")
    inside.enter(sys.argv)
    loop = asyncio.SelectorEventLoop(selectors.SelectSelector())  # epoll would round each delay up to a millisecond
    with makes(options) as builds, contextlib.closing(loop):
        loop.run_until_complete(relay_and_measure(options, builds))
    return 0
