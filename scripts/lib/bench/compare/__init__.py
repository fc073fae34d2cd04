"""Compare pyconsul, Consul, etcd and ZooKeeper on size, startup, writes, reads and failover, as a Markdown table.

    scripts/bench compare [--rounds 3] [--seconds 0.7] [--keys 10000] [--warm 1]

Needs Debian's packages etcd-server and zookeeper. The method is in docs/reference/performance.md.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import math
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median

from scripts.lib.bench.compare.protocols import Operation, generate
from scripts.lib.bench.compare.stores import Consul, Etcd, Store, ZooKeeper
from scripts.lib.bench.frame import CONSUL, FIRST_ADDRESS, OURS, Load, count, makes, parser, private_mib, spread
from scripts.lib.bench.rounds import alternate, table
from tests.support.processes import AgentProcess
from tests.support.programs import Missing
from tests.support.waiting import wait_for

HEADINGS = {OURS: "pyconsul", CONSUL: "Consul"}
LOADS = {
    "writes/s at the leader": (Operation.WRITE, True),
    "current reads/s at the leader": (Operation.READ, True),
    "current reads/s at a follower": (Operation.READ, False),
    "possibly stale reads/s at a follower": (Operation.LOCAL_READ, False),
}
"""Maps each row title to its operation and whether requests go to the leader."""
JIT_WARM_FACTOR = 3
"""How many times longer the warm-up is for Java, which compiles code at run time."""
ATTEMPT_EVERY_S, ATTEMPT_TIMEOUT_S = 0.02, 0.6
SETTLE_TIMEOUT_S = 60.0
REST_S = 1.0

Cells = dict[str, dict[str, str]]
"""Table cells, keyed by row title and store label."""


def first_write(store: Store, servers: Sequence[AgentProcess]) -> float:
    """Return the time at which one of `servers` first acknowledged a write.

    Attempts overlap, because a store may delay or drop a request.
    """
    ack_times: list[float] = []

    def attempt(server: AgentProcess) -> None:
        with contextlib.closing(store.connection(server.address, ATTEMPT_TIMEOUT_S)) as connection:
            connection.call(Operation.CREATE, b"probe%d" % time.monotonic_ns())
            ack_times.append(time.monotonic())

    end = time.monotonic() + SETTLE_TIMEOUT_S
    with ThreadPoolExecutor(2 * round(ATTEMPT_TIMEOUT_S / ATTEMPT_EVERY_S)) as threads:
        turns = itertools.cycle(servers)
        while not ack_times:
            server = next(turns)
            last = threads.submit(attempt, server)
            if time.monotonic() > end or not server.runs:
                sys.exit(f"bench: cannot write to {server.log_path.stem}: {last.exception()!r}\n{server.log()[-2000:]}")
            time.sleep(ATTEMPT_EVERY_S)
    return min(ack_times)


def leader_of(store: Store) -> AgentProcess:
    """Wait for a leader and return it."""
    return wait_for(lambda: next(filter(store.leads, store.servers), None), timeout_s=SETTLE_TIMEOUT_S, what="a leader")


def settle(store: Store) -> None:
    """Wait until all writes have reached every server."""
    key = b"mark%d" % time.monotonic_ns()

    def call(server: AgentProcess, operation: Operation) -> bool:
        with contextlib.closing(store.connection(server.address)) as connection:
            connection.call(operation, key)
        return True

    call(leader_of(store), Operation.CREATE)
    for server in store.servers:
        wait_for(partial(call, server, Operation.LOCAL_READ), timeout_s=SETTLE_TIMEOUT_S, what=server.log_path.stem)


def start_s(store: Store) -> float:
    """Return the seconds from starting three empty servers to the first successful write."""
    started_at = time.monotonic()
    for server in store.servers:
        server.start()
    return first_write(store, store.servers) - started_at


def failover_s(store: Store) -> float:
    """Return the seconds from killing the leader with SIGKILL to the next successful write."""
    leader = leader_of(store)
    started_at = time.monotonic()
    leader.kill()
    return first_write(store, [server for server in store.servers if server is not leader]) - started_at


def load(store: Store, operation: Operation, at_leader: bool, keys: Iterator[bytes], seconds: float) -> Load:
    """Put one kind of load on the store and measure it."""
    leader = leader_of(store)
    target = next(server for server in store.servers if (server is leader) == at_leader)
    result = generate(partial(store.connection, target.address), operation, keys, seconds, store.servers)
    return replace(result, astray=not store.leads(leader))


def memory_mib(store: Store) -> str:
    """Return the median private memory of the servers, in MiB."""
    return f"{median(map(private_mib, store.servers)):.0f}"


def measure_weight(stores: dict[str, Store], cells: Cells) -> None:
    """Start each store in turn, and measure its startup time and footprint."""
    for label, store in stores.items():
        elapsed_s = start_s(store)
        settle(store)
        cells["version"][label] = store.version()
        cells["installed, MiB"][label] = store.installed()
        cells["start to first write, s"][label] = f"{elapsed_s:.1f}"
    time.sleep(REST_S)
    cells["private memory of an idle server, MiB"] = {label: memory_mib(store) for label, store in stores.items()}


def measure_rates(stores: dict[str, Store], cells: Cells, options: argparse.Namespace) -> None:
    """Create the keys, then measure the request rates."""
    names = [b"key%d" % number for number in range(options.keys)]
    keys = {label: itertools.cycle(names) for label in stores}
    for store in stores.values():
        load(store, Operation.CREATE, True, iter(names), math.inf)
        settle(store)
    loads_by_label: dict[str, list[Load]] = defaultdict(list)
    for title, workload in LOADS.items():

        def measure(label: str, seconds: float, workload: tuple[Operation, bool] = workload) -> Load:
            return load(stores[label], *workload, keys[label], seconds)

        for label, store in reversed(stores.items()):
            measure(label, options.warm * (JIT_WARM_FACTOR if isinstance(store, ZooKeeper) else 1))
        for label, loads in alternate(title, list(stores), options, measure, warm_s=0).loads.items():
            rate, p99_s = median(result.rate for result in loads), median(result.p99_s for result in loads)
            leader_note = " LEADER CHANGED" if any(result.astray for result in loads) else ""
            cells[f"{title} (p99, ms)"][label] = f"{round(rate, -1):,.0f} ({p99_s * 1e3:.1f}){leader_note}"
            loads_by_label[label] += loads
    for label, store in stores.items():
        cells["what makes a read current"][label] = store.consistency
        fastest = max(loads_by_label[label], key=lambda result: result.rate)
        cells["limit of the generator, requests/s"][label] = f"{round(fastest.requests / fastest.generator_s, -3):,.0f}"
        cells["private memory after the load, MiB"][label] = memory_mib(store)


def measure_failover(stores: dict[str, Store], cells: Cells, rounds: int) -> None:
    """Measure the failover times. The killed servers are restarted together between rounds."""
    times = defaultdict(list)
    for _ in range(rounds):
        for server in (server for store in stores.values() for server in store.servers if not server.runs):
            server.start()
        for store in stores.values():
            settle(store)
        time.sleep(REST_S)
        for label, store in stores.items():
            times[label].append(failover_s(store))
    cells["kill -9 of the leader to next write, s"] = {label: spread(times[label]) for label in stores}


def main(arguments: list[str]) -> int:
    """Run all measurements and print the table."""
    arg_parser = parser(__doc__, rounds=3, seconds=0.7)
    arg_parser.add_argument("--keys", type=count, default=10_000)
    arg_parser.add_argument(
        "--warm", type=float, default=1, metavar="SECONDS", help="seconds of warm-up for each load (1)"
    )
    options = arg_parser.parse_args(arguments)
    started_at = time.monotonic()
    triples = ([f"{options.net}.{first + n}" for n in range(3)] for first in itertools.count(FIRST_ADDRESS, 3))
    cells: Cells = defaultdict(dict)
    with makes(options) as builds, tempfile.TemporaryDirectory(prefix="bench-", dir=options.data) as scratch:
        stores: dict[str, Store] = {make.label: Consul(make, next(triples), Path(scratch)) for make in builds}
        try:
            stores |= {"etcd": Etcd(next(triples), Path(scratch)), "ZooKeeper": ZooKeeper(next(triples), Path(scratch))}
        except Missing as reason:
            sys.exit(f"bench: {reason} (Debian packages etcd-server and zookeeper; see docs/reference/performance.md)")
        try:
            measure_weight(stores, cells)
            measure_rates(stores, cells, options)
            measure_failover(stores, cells, options.rounds)
        finally:
            for server in (server for store in stores.values() for server in store.servers):
                server.kill()
    rows = [{"": name} | {HEADINGS.get(label, label): row[label] for label in row} for name, row in cells.items()]
    print(f"\n{table(rows)}\n\nmeasured in {time.monotonic() - started_at:.0f} s")
    return 0
