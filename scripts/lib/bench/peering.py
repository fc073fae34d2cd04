"""Measure how fast two peered clusters exchange their exports, and how fast a change reaches the peer's DNS.

    CONSUL_116=PATH scripts/bench peering [--services 2000] [--timeout 120] [--changes 40] [--rounds 3]

Each cluster is one server. In each round, each implementation gets two new pairs of clusters:

* The first pair exports one service. Its address is changed, and the peer's DNS is queried every millisecond.
* The second pair exports `--services` in each direction. The time runs from `establish` until the last has arrived.
  The same changes follow. A pair that is not done within `--timeout` is reported with the states that it shows.

The exit code is 1 if pyconsul's services do not arrive, if one iteration of its event loop takes more than 100 ms of
CPU time, or if its median latency with one service is higher than Consul's.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from dnslib import DNSRecord

from scripts.lib.bench.frame import (
    CONSUL,
    DNS_GIVE_UP_S,
    DNS_PAUSE_S,
    DNS_REPLY_S,
    OURS,
    Busy,
    Fleet,
    Make,
    Server,
    count,
    fleet,
    makes,
    parser,
    spread,
    until,
)
from tests.support.processes import DNS_PORT

PEER = "other"
"""Each cluster's name for the other one."""
SERVICES_PER_NODE = 20
TURN_S_MAX = 0.1
SAMPLE_S = 0.1
QUIET_SAMPLES = 5
"""The imports are read only when the raft index has stood still for this many samples, so as not to slow them down."""
BETWEEN_CHANGES_S = 0.05
READY_S = 30.0


@dataclass
class Figures:
    """One implementation's results, in seconds. A round that timed out has no entry in `arrivals`."""

    arrivals: list[float] = field(default_factory=list)
    stalls: int = 0
    latencies: list[float] = field(default_factory=list)
    loaded_latencies: list[float] = field(default_factory=list)
    longest_turn: float = 0.0


def call(server: Server, line: str, body: object = None) -> Any:
    """Return the JSON response to `METHOD path`. Raises RuntimeError and OSError."""
    method, path = line.split()
    status, response = server.request(method, path, None if body is None else json.dumps(body).encode())
    if status != 200:
        raise RuntimeError(f"{server.name} refused {line}: {status} {response[:300]!r}")
    return json.loads(response)


def export(server: Server, services: int) -> None:
    """Register services with one instance and one check each, and export them all."""
    operations: list[object] = []
    for number in range(services):
        node, name = f"host-{number // SERVICES_PER_NODE}", f"service-{number}"
        if number % SERVICES_PER_NODE == 0:
            operations.append({"Node": {"Verb": "set", "Node": {"Node": node, "Address": "192.0.2.1"}}})
        service = {"ID": name, "Service": name, "Port": 80}
        check = {"Node": node, "CheckID": name, "Name": "up", "ServiceID": name, "Status": "passing"}
        operations.append({"Service": {"Verb": "set", "Node": node, "Service": service}})
        operations.append({"Check": {"Verb": "set", "Check": check}})
    server.transact(operations)
    exports = [{"Name": "*", "Consumers": [{"Peer": PEER}]}]
    call(server, "PUT /v1/config", {"Kind": "exported-services", "Name": "default", "Services": exports})


@contextlib.contextmanager
def exporting_pair(agents: Fleet, make: Make, services: int) -> Iterator[list[Server]]:
    """Run an acceptor and a dialer that export their services, and are not peered yet."""
    pair = [agents.cluster(make, extra=[f"-datacenter={name}"])[0] for name in ("office", "shop")]
    try:
        for server in pair:
            export(server, services)
        yield pair
    finally:
        for server in pair:
            agents.stop(server)


def establish(acceptor: Server, dialer: Server) -> float:
    """Peer two clusters. Return the time at which the dialer was given the token."""
    body = {"PeerName": PEER}
    request = ("POST", "/v1/peering/token", json.dumps(body).encode())
    until(lambda: acceptor.tried(*request)[0] == 200, READY_S, f"{acceptor.name} did not generate a peering token")
    token = call(acceptor, "POST /v1/peering/token", body)["PeeringToken"]
    time.sleep(1)  # Consul's server may still be waiting for its certificate
    started_at = time.monotonic()
    call(dialer, "POST /v1/peering/establish", {**body, "PeeringToken": token})
    return started_at


class Imports:
    """Determines when a server had received all imports, that is, when it applied the last import's Raft index."""

    def __init__(self, server: Server, services: int) -> None:
        self.missing = [f"service-{number}" for number in range(services)]
        self._server = server
        self._samples: list[tuple[float, int]] = []
        self._last_index = 0

    def sample(self) -> None:
        """Record the currently applied Raft index."""
        index = int(call(self._server, "GET /v1/agent/self")["Stats"]["raft"]["applied_index"])
        self._samples.append((time.monotonic(), index))

    def is_quiet(self) -> bool:
        """Return whether the index has stopped moving."""
        return len(self._samples) >= QUIET_SAMPLES and self._samples[-QUIET_SAMPLES][1] == self._samples[-1][1]

    def read_until_missing(self) -> None:
        """Take services off `missing`, up to the first that has not arrived."""
        while self.missing and self._has_arrived(self.missing[-1]):
            self.missing.pop()

    def count_missing(self) -> int:
        """Return the number of services that have not arrived."""
        return sum(not self._has_arrived(name) for name in self.missing)

    def completed_at(self) -> float:
        """Return the time of the first sample that includes all imports."""
        self.sample()
        return next(sampled_at for sampled_at, index in self._samples if index >= self._last_index)

    def _has_arrived(self, name: str) -> bool:
        rows = call(self._server, f"GET /v1/health/service/{name}?peer={PEER}")
        if not rows or not rows[0]["Node"].get("PeerName") or not rows[0]["Checks"]:
            return False
        indexes = (part["CreateIndex"] for part in (rows[0]["Service"], *rows[0]["Checks"]))
        self._last_index = max(self._last_index, *indexes)
        return True


def arrival_s(pair: list[Server], services: int, timeout_s: float) -> float:
    """Peer the pair, and return the seconds until both have all imports. Raises TimeoutError."""
    sides = [Imports(server, services) for server in pair]
    started_at = establish(*pair)
    while any(side.missing for side in sides):
        if time.monotonic() - started_at > timeout_s:
            raise TimeoutError(describe_stall(pair, sides, services))
        time.sleep(SAMPLE_S)
        for side in sides:
            side.sample()
        if all(side.is_quiet() for side in sides):
            for side in sides:
                side.read_until_missing()
    return max(side.completed_at() for side in sides) - started_at


def describe_stall(pair: list[Server], sides: list[Imports], services: int) -> str:
    """Describe a pair's progress, and whether it has stalled."""
    arrived_counts = " and ".join(str(services - side.count_missing()) for side in sides)
    states = " and ".join(call(server, f"GET /v1/peering/{PEER}")["State"] for server in pair)
    verdict = "deadlock, nothing arrives any more" if all(side.is_quiet() for side in sides) else "still importing"
    return f"{verdict}: {arrived_counts} of {services} have arrived, and the states are {states}"


def latencies_s(exporter: Server, importer: Server, changes: int) -> list[float]:
    """Change a service's address repeatedly. Return the seconds until the peer's DNS had each. Raises TimeoutError."""
    latencies = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(DNS_REPLY_S)
        sock.connect((importer.address, DNS_PORT))
        for number in range(changes + 1):
            address = f"198.51.100.{number % 250 + 1}"
            service = {"ID": "service-0", "Service": "service-0", "Port": 80, "Address": address}
            time.sleep(BETWEEN_CHANGES_S)
            started_at = time.monotonic()
            call(exporter, "PUT /v1/catalog/register", {"Node": "host-0", "Address": "192.0.2.1", "Service": service})
            while address not in resolved(sock):
                if time.monotonic() - started_at > DNS_GIVE_UP_S:
                    raise TimeoutError(f"a change has not reached the peer's DNS within {DNS_GIVE_UP_S:g} s")
                time.sleep(DNS_PAUSE_S)
            latencies.append(time.monotonic() - started_at)
    return latencies[1:]  # the first one warms up


def resolved(sock: socket.socket) -> list[str]:
    """Return the addresses of the changing service, or none if the response is late."""
    sock.send(DNSRecord.question(f"service-0.service.{PEER}.peer.consul").pack())
    try:
        return [str(record.rdata) for record in DNSRecord.parse(sock.recv(4096)).rr]
    except TimeoutError:
        return []


def turns_s(folder: Path, server: Server) -> list[float]:
    """Return the durations of a server's slow event loop iterations so far. Only pyconsul records them."""
    if server.make.label != OURS:
        return []
    return [float(line) for line in (folder / f"{server.pid}.turns").read_text().split()]


def measure(agents: Fleet, make: Make, options: argparse.Namespace, folder: Path, figures: Figures) -> None:
    """Run one round of one implementation, and add its results to `figures`."""
    with exporting_pair(agents, make, 1) as pair:
        arrival_s(pair, 1, options.timeout)
        figures.latencies += latencies_s(*pair, options.changes)
    with exporting_pair(agents, make, options.services) as pair:
        turns_before = [len(turns_s(folder, server)) for server in pair]
        try:
            figures.arrivals.append(arrival_s(pair, options.services, options.timeout))
            figures.loaded_latencies += latencies_s(*pair, options.changes)
        except TimeoutError as error:
            figures.stalls += 1
            print(f"peering {make.label:<8} timed out: {error}", flush=True)
        for server, skipped in zip(pair, turns_before, strict=True):
            figures.longest_turn = max([figures.longest_turn, *turns_s(folder, server)[skipped:]])


def report(results: dict[str, Figures], options: argparse.Namespace) -> bool:
    """Print the results, and return whether pyconsul is within the limits."""
    for label, figures in results.items():
        head = f"peering {label:<8}"
        print(
            f"{head} {options.services} services each way: {spread(figures.arrivals)} s; "
            f"{figures.stalls} of {options.rounds} rounds timed out"
        )
        for services, latencies in ((1, figures.latencies), (options.services, figures.loaded_latencies)):
            print(f"{head} a change to DNS, {services} exported: {spread([latency * 1e3 for latency in latencies])} ms")
    ours = results[OURS]
    print(f"peering {OURS:<8} longest turn: {ours.longest_turn * 1e3:.0f} ms (limit {TURN_S_MAX * 1e3:.0f} ms)")
    is_kept = not ours.stalls and ours.longest_turn <= TURN_S_MAX
    if CONSUL in results:
        ratio = statistics.median(ours.latencies) / statistics.median(results[CONSUL].latencies)
        print(f"peering ours/consul, a change to DNS: {ratio:.2f} (limit 1)")
        is_kept = is_kept and ratio <= 1
    return is_kept


def main(arguments: list[str]) -> int:
    """Measure each implementation in turn."""
    flags = parser(__doc__, rounds=3, seconds=0)
    flags.add_argument("--services", type=count, default=2000, help="services exported in each direction (2000)")
    flags.add_argument("--timeout", type=float, default=120, help="seconds to wait for the imports (120)")
    flags.add_argument("--changes", type=count, default=40, help="address changes per measurement (40)")
    options = flags.parse_args(arguments)
    if not options.no_consul:
        if not os.environ.get("CONSUL_116"):
            sys.exit("bench: set CONSUL_116 to the binary of Consul 1.16.4, or pass --no-consul")
        os.environ["CONSUL"] = os.environ["CONSUL_116"]
    with makes(options) as builds, tempfile.TemporaryDirectory() as folder, fleet(options) as agents:
        builds[0] = replace(builds[0], command=(options.python, "-m", "scripts.lib.bench.turns", folder))
        results = {make.label: Figures() for make in builds}
        busy = Busy()
        for number in range(options.rounds):
            for make in reversed(builds) if number % 2 else builds:
                measure(agents, make, options, Path(folder), results[make.label])
        load = busy.others(0)
    is_kept = report(results, options)
    print(f"peering: limits {'kept' if is_kept else 'missed'}; the machine was {load:.0%} busy, this run included")
    return int(not is_kept)
