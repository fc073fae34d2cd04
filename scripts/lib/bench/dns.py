"""Measure the UDP DNS query rate and p99 latency of a leader, follower and client agent, against Consul and nsd.

    scripts/bench dns [CASE...] [--rounds 5] [--seconds 0.4] [--sockets 20] [--against REV] [--profile FILE]

dnsperf keeps 100 queries in flight. There are three servers, and a client agent that is steered to the leader. These
cases query the leader: `node` looks up a node's address, `a` and `srv` look up a service with 3 instances, and `a-100`
and `srv-100` look up a service with 100. Each round of `cold` looks up 2,000 new node names, once each. In `changing`,
one service instance changes its address 20 times per second. `follower` and `client` run case `a` on those agents, and
also have `-cold` and `-changing` variants.

nsd (Debian's package, with one process and a static zone) shows the limit of the machine and the load generator. Except
for cold names, latencies are measured in separate runs, because reporting them slows the generator down. The exit code
is 1 if a goal is missed.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

from scripts.lib.bench.frame import OURS, Load, Make, Meter, Server, count, first_line, fleet, makes, need, parser
from scripts.lib.bench.rounds import NSD, Rounds, alternate, conclude
from scripts.lib.bench.ways import CLIENT, FOLLOWER, LEADER, Datacenter, datacenters
from tests.support.processes import DNS_PORT, AgentProcess, processor_s
from tests.support.waiting import holds_within

OUTSTANDING = 100
COLD_NAMES = 2000
CHANGE_EVERY_S = 0.05
WEB, COLD = "web.service.consul A", "cold{}.node.consul A"


@dataclass(frozen=True)
class Case:
    """A query and the agent to send it to. `goal` is the minimum rate, as a multiple of Consul's."""

    way: str
    question: str
    goal: float = 1.0
    with_nsd: bool = False
    changing: bool = False


CASES = {
    "node": Case(LEADER, "golden0.node.consul A", 2, with_nsd=True),
    "a": Case(LEADER, WEB, 2, with_nsd=True),
    "srv": Case(LEADER, "web.service.consul SRV", 2, with_nsd=True),
    "a-100": Case(LEADER, "many.service.consul A"),
    "srv-100": Case(LEADER, "many.service.consul SRV"),
    "cold": Case(LEADER, COLD, with_nsd=True),
    "changing": Case(LEADER, WEB, changing=True),
    "follower": Case(FOLLOWER, WEB, 2),
    "follower-cold": Case(FOLLOWER, COLD),
    "follower-changing": Case(FOLLOWER, WEB, changing=True),
    "client": Case(CLIENT, WEB, 2),
    "client-cold": Case(CLIENT, COLD),
    "client-changing": Case(CLIENT, WEB, changing=True),
}

SENT = re.compile(r"Queries sent:\s+(\d+)")
DURATION = re.compile(r"Run time \(s\):\s+([\d.]+)")
LATENCY = re.compile(r"^> (?:NOERROR|NXDOMAIN) \S+ \S+ ([\d.]+)", re.MULTILINE)


def fill(agent: Server, cold: int = 0) -> None:
    """Register the catalog entries that the cases query, plus `cold` extra nodes."""

    def operation(kind: str, row: dict[str, object], **fields: str) -> dict[str, object]:
        return {kind: {"Verb": "set", kind: row, **fields}}

    operations = []
    for service, prefix, net, instances in (("web", "golden", 1, 3), ("many", "n", 2, 100)):
        for number in range(instances):
            node, instance = f"{prefix}{number}", f"{service}{number}"
            check = {"Node": node, "Status": "passing"}
            operations += [
                operation("Node", {"Node": node, "Address": f"10.{net}.0.{number + 1}"}),
                operation("Service", {"ID": instance, "Service": service, "Port": 8080}, Node=node),
                operation("Check", check | {"CheckID": "host", "Name": "host"}),
                operation("Check", check | {"CheckID": "up", "Name": "up", "ServiceID": instance}),
            ]
    operations += [operation("Node", {"Node": f"cold{number}", "Address": "10.3.0.1"}) for number in range(cold)]
    agent.transact(operations)


@contextlib.contextmanager
def changes(leader: Server) -> Iterator[None]:
    """Keep changing the address of one service instance while the block runs."""
    stop = threading.Event()

    def change() -> None:
        while not stop.wait(CHANGE_EVERY_S - time.monotonic() % CHANGE_EVERY_S):
            row = {"Node": "golden2", "Address": f"10.1.1.{int(time.monotonic() / CHANGE_EVERY_S) % 250 + 1}"}
            leader.put("/v1/catalog/register", json.dumps(row).encode())

    with ThreadPoolExecutor(1) as thread:
        changer = thread.submit(change)
        try:
            yield
        finally:
            stop.set()
        changer.result()


class Nsd(AgentProcess):
    """An nsd server, which answers queries from a forked process."""

    def cpu_s(self) -> float:
        family = [self.pid]
        for pid in family:
            family += map(int, subprocess.run(["pgrep", "-P", str(pid)], capture_output=True).stdout.split())
        return sum(processor_s(pid)[0] for pid in family)


@contextlib.contextmanager
def nsd(address: str, folder: Path, cold: int) -> Iterator[Nsd | None]:
    """Run nsd with the same records. The result is None if nsd is not installed."""
    path = shutil.which("nsd", path=f"{os.environ['PATH']}:/usr/sbin")
    print(
        f"nsd: {first_line(path, '-v')}" if path else "skipping nsd, which is not installed (Debian package nsd)",
        flush=True,
    )
    if path is None:
        yield None
        return
    records = ["$ORIGIN consul.", "$TTL 0", "@ SOA ns hostmaster 1 3600 600 86400 0"]
    for number in range(3):
        records += [f"{name} A 10.1.0.{number + 1}" for name in (f"golden{number}.node", "web.service")]
        records.append(f"web.service SRV 1 1 8080 golden{number}.node")
    records += [f"cold{number}.node A 10.3.0.1" for number in range(cold)]
    (folder / "zone").write_text("\n".join(records) + "\n")
    (folder / "nsd.conf").write_text(f"""
        server:
            ip-address: {address}@{DNS_PORT}
            zonesdir: "{folder}"
            xfrdir: "{folder}"
            username: ""
            pidfile: ""
            database: ""
            xfrdfile: ""
            zonelistfile: zones
            rrl-ratelimit: 0
        remote-control:
            control-enable: no
        zone:
            name: consul
            zonefile: zone
    """)
    server = Nsd([path, "-d", "-c", str(folder / "nsd.conf")], address, folder / "nsd.log").start()
    try:
        if not holds_within(lambda: "nsd started" in server.log(), 10, every_s=0.02):
            sys.exit(f"bench: nsd did not start:\n{server.log()}")
        yield server
    finally:
        server.stop()


def dnsperf(
    agents: Sequence[AgentProcess], questions: Sequence[str], sockets: int, *options: str, rcode: str = "NOERROR"
) -> Load:
    """Run dnsperf against the first of `agents`, expecting `rcode`. Latencies need the `-v` option."""
    with tempfile.NamedTemporaryFile("w", suffix=".queries") as file, tempfile.TemporaryFile("w+") as output:
        print("\n".join(questions), file=file, flush=True)
        meter = Meter(agents)
        subprocess.run(
            ["dnsperf", "-s", agents[0].address, "-p", str(DNS_PORT), "-d", file.name, "-c", str(sockets),
             "-q", str(OUTSTANDING), *options],
            stdout=output, stdin=subprocess.DEVNULL, check=True,
        )  # fmt: skip
        usage = meter.read()
        output.seek(0)
        text = output.read()
    sent_match, good_match, duration = (
        SENT.search(text),
        re.search(rf"Response codes:.*\b{rcode} (\d+)", text),
        DURATION.search(text),
    )
    if not (sent_match and good_match and duration):
        sys.exit(f"bench: {agents[0].address} does not answer {questions[0]}:\n{text[-1000:]}")
    times = sorted(map(float, LATENCY.findall(text))) or [0.0]
    p50, p99 = times[len(times) // 2], times[len(times) * 99 // 100]
    return Load(int(good_match[1]), float(duration[1]), p50, p99, int(sent_match[1]) - int(good_match[1]), *usage)


def rate(agent: Server, question: str, sockets: int, seconds: float) -> float:
    """Return the number of queries answered per second."""
    load = dnsperf([agent], [question], sockets, "-l", f"{seconds:g}")
    if load.errors:
        sys.exit(f"bench: {agent.name} did not answer {load.errors} queries for {question}")
    return load.rate


class Comparison:
    """The servers being compared, and the number of cold names already used on each."""

    def __init__(self, clusters: dict[str, Datacenter], anchor: Nsd | None, options: argparse.Namespace) -> None:
        self._clusters, self._anchor, self._options = clusters, anchor, options
        self._unused_numbers: dict[tuple[str, str], Iterator[int]] = defaultdict(itertools.count)

    def run(self, name: str, sockets: int) -> Rounds:
        """Run all rounds of one case."""
        case = CASES[name]

        def measure(label: str, seconds: float) -> Load:
            def generate(agents: Sequence[AgentProcess]) -> Load:
                if case.question == COLD:
                    numbers = itertools.islice(self._unused_numbers[label, case.way], COLD_NAMES)
                    return dnsperf(agents, [COLD.format(number) for number in numbers], sockets, "-n", "1", "-v")
                load = dnsperf(agents, [case.question], sockets, "-l", f"{seconds:g}")
                latency_load = dnsperf(agents, [case.question], sockets, "-l", f"{seconds / 2:g}", "-v")
                return replace(
                    load, p50_s=latency_load.p50_s, p99_s=latency_load.p99_s, errors=load.errors + latency_load.errors
                )

            if label == NSD:
                return generate([self._anchor])
            with changes(self._clusters[label].leader()) if case.changing else contextlib.nullcontext():
                return self._clusters[label].measure(case.way, generate)

        labels = [*self._clusters, *([NSD] if case.with_nsd and self._anchor else [])]
        title = f"dns {name}" + (f", sockets: {sockets}" if len(self._options.sockets) > 1 else "")
        return alternate(title, labels, self._options, measure, goal=case.goal, warm_s=0.1)


def profiled(make: Make, file: str) -> Make:
    """Wrap the pyconsul agent in cProfile, which writes its profile to `file` when interrupted."""
    python, *words = make.command
    return replace(make, command=(python, "-m", "cProfile", "-o", str(Path(file).resolve()), *words))


def main(arguments: list[str]) -> int:
    """Run the cases."""
    arg_parser = parser(__doc__, rounds=5, seconds=0.4)
    arg_parser.add_argument("cases", nargs="*", metavar="CASE", help=f"of: {', '.join(CASES)}")
    arg_parser.add_argument("--sockets", type=count, nargs="+", default=[20])
    arg_parser.add_argument(
        "--profile", metavar="FILE", help="write a cProfile profile of the agent that the last case queries"
    )
    arg_parser.add_argument(
        "--config", metavar="JSON", type=json.loads, default={}, help="extra configuration for all agents"
    )
    options = arg_parser.parse_args(arguments)
    if unknown := [case for case in options.cases if case not in CASES]:
        arg_parser.error(f"unknown case {', '.join(unknown)}; choose from: {', '.join(CASES)}")
    need("dnsperf")
    names = list(dict.fromkeys(options.cases or CASES))
    has_cold = any(CASES[name].question == COLD for name in names)
    cold = COLD_NAMES * (options.rounds + 1) * len(options.sockets) if has_cold else 0
    with (
        makes(options) as builds,
        tempfile.TemporaryDirectory(prefix="bench-") as scratch,
        nsd(f"{options.net}.10", Path(scratch), cold) as anchor,
        fleet(options) as agents,
    ):
        if options.profile:
            builds[0] = profiled(builds[0], options.profile)
        config = Path(scratch) / "agent.json"
        config.write_text(json.dumps({"connect": {"enabled": False}, "log_level": "warn"} | options.config))
        clusters = datacenters(
            agents, builds, 3, client=True, fill=lambda at: fill(at, cold), extra=[f"-config-file={config}"]
        )
        comparison = Comparison(clusters, anchor, options)
        results = [comparison.run(name, sockets) for name in names for sockets in options.sockets]
        if options.profile:
            profiled_agent = clusters[OURS].entry(CASES[names[-1]].way)
            profiled_agent.signal(signal.SIGINT)
            profiled_agent.wait()
    return conclude(results)
