"""Measure varied requests against a catalog that keeps changing: `scripts/bench varied [OPTIONS] [CASE...]`.

The clusters are those of `scripts/bench workload`, and the client agent uses the leader in every round. The catalog has
50 nodes and five instances of each service, and each service has 20 keys. Each request picks a service and one of 40
tokens at random, and has its own trace header. Ten checks change every second.

No two requests of a `*-unique-*` case are equal. They have a filter that every row passes, or a `wait` value that has
no effect because the query does not block. `dns-unique-name` asks for tags that do not exist, and expects NXDOMAIN.

`deploy` keeps a blocking query open for each of up to 1,000 services, and three each for all checks and all service
names. It reports the CPU time per change, and the latencies of the writes and of 50 key reads per second.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from statistics import median

from scripts.lib.bench.acl import ask
from scripts.lib.bench.dns import dnsperf
from scripts.lib.bench.frame import OURS, Load, Meter, Server, count, need, parser, peak_private_mib, side_by_side, wrk
from scripts.lib.bench.rounds import alternate, conclude, table
from scripts.lib.bench.ways import CLIENT
from scripts.lib.bench.workload import KEYS, RULES, Site, by_hand, secured
from tests.support.acl_cluster import rule
from tests.support.processes import HTTP_PORT

NODES, INSTANCES, SETTINGS, TOKENS = 50, 5, 20, 40
CHANGES_PER_S, READS_PER_S, WATCHED_MAX = 10, 50, 1000
QUESTIONS_PER_S = 100_000
"""An upper bound on the DNS rate. The list of questions is long enough that dnsperf never starts it again."""
WARM_S = 1.0


class BusySite(Site):
    """One implementation's cluster, with many services and tokens."""

    def __init__(self, servers: list[Server], client: Server, *, services: int, seed: int) -> None:
        super().__init__(servers, client)
        self.services, self.random, self.runs = services, random.Random(seed), itertools.count(1)
        self._changes = random.Random(seed)
        self.tokens = [self._token(f"team{number}") for number in range(TOKENS)]
        for number in range(NODES):
            node = {"Node": f"m{number}", "Address": f"127.2.0.{number + 1}", "NodeMeta": {"zone": f"z{number % 3}"}}
            ask(client, "PUT /v1/catalog/register", node | {"Check": {"Name": "disk", "Status": "passing"}})
        client.transact([operation for number in range(services) for operation in self._service(number)])

    def _token(self, team: str) -> str:
        ask(self.client, "PUT /v1/acl/policy", {"Name": team, "Rules": RULES + rule("key", team, "read")})
        return str(ask(self.client, "PUT /v1/acl/token", {"Policies": [{"Name": team}]})["SecretID"])

    def _service(self, number: int) -> Iterator[object]:
        """Yield the operations that create a service's keys, instances and checks."""
        name = f"s{number}"
        for setting in range(SETTINGS):
            yield {"KV": {"Verb": "set", "Key": f"app/{name}/option{setting}", "Value": "eHh4" * 12}}
        for instance in range(INSTANCES):
            check = self._check(number, instance, "passing")
            service = {
                "ID": check["ServiceID"],
                "Service": name,
                "Port": 20000 + number,
                "Meta": {"version": f"1.{instance}", "team": f"t{number % 9}"},
                "Tags": ["prod", "router.enable=true", f"router.host={name}.example"],
            }
            yield {"Service": {"Verb": "set", "Node": check["Node"], "Service": service}}
            yield {"Check": {"Verb": "set", "Check": check}}

    def _check(self, service: int, instance: int, status: str) -> dict[str, str]:
        return {
            "Node": f"m{(service * 7 + instance * 11) % NODES}",
            "CheckID": f"s{service}-{instance}",
            "ServiceID": f"s{service}-{instance}",
            "Name": "http",
            "Status": status,
            "Output": f"HTTP GET /health: 200 OK, request {self._changes.getrandbits(48)}",
        }

    @contextmanager
    def changing(self) -> Iterator[list[float]]:
        """Change checks at a fixed rate, and provide the list of the writes' latencies."""
        stop, latencies = threading.Event(), list[float]()

        def change() -> None:
            start = time.monotonic()
            while not stop.wait(start + len(latencies) / CHANGES_PER_S - time.monotonic()):
                status = self._changes.choice(["passing", "critical"])
                check = self._check(self._changes.randrange(self.services), 0, status)
                body, started_at = {"Node": check["Node"], "SkipNodeUpdate": True, "Check": check}, time.monotonic()
                ask(self.client, "PUT /v1/catalog/register", body)
                latencies.append(time.monotonic() - started_at)

        with ThreadPoolExecutor(1) as thread:
            writer = thread.submit(change)
            try:
                yield latencies
            finally:
                stop.set()
            writer.result()


# --- throughput -----------------------------------------------------------------------------------------------

Case = Callable[[BusySite, float], Load]


def http(path: str, *, method: str = "GET", body: str = "nil", connections: int = 16) -> Case:
    """Return a case whose `path` and `body` are Lua expressions.

    They can use a service name `service`, a random number `r`, and the digits `unique`, which no other request has.
    """

    def run(site: BusySite, seconds: float) -> Load:
        script = f"""
            math.randomseed({site.random.getrandbits(30)})
            tokens, sent = {{{", ".join(map(repr, site.tokens))}}}, 0
            function request()
              sent = sent + 1
              local unique = string.format("{next(site.runs)}%07d", sent)
              local service, r = "s" .. math.random(0, {site.services - 1}), math.random(1e9)
              local headers = {{traceparent = string.format("00-%032x-%016x-01", r, r)}}
              headers["X-Consul-Token"] = tokens[math.random(#tokens)]
              return wrk.format("{method}", {path}, headers, {body})
            end
        """
        return wrk(site.agents, "/", seconds, connections=connections, script=script)

    return run


def dns(site: BusySite, seconds: float, *, unique: bool = False) -> Load:
    """Look up random services, with a new tag in each question if `unique` is set."""
    known_questions = [
        f"s{number}.service.consul {kind}" for number in range(site.services) for kind in ("A", "AAAA", "SRV")
    ]
    questions = site.random.choices(known_questions, k=int(seconds * QUESTIONS_PER_S))
    if unique:
        run = next(site.runs)
        questions = [f"t{run}-{number}.{question}" for number, question in enumerate(questions)]
    options = "-q", "16", "-e", "-v", "-l", f"{seconds:g}"
    return dnsperf(site.agents, questions, 4, *options, rcode="NXDOMAIN" if unique else "NOERROR")


HEALTH = '"/v1/health/service/" .. service .. "?passing"'
CATALOG = '"/v1/catalog/service/" .. service .. "?stale"'
TREE = '"/v1/kv/app/" .. service .. "/?recurse"'
UNIQUE_WAIT = ' .. "&wait=" .. unique .. "ns"'
CASES: dict[str, Case] = {
    "health": http(HEALTH),
    "catalog-service": http(CATALOG),
    "dns": dns,
    "key": http(f'"/v1/kv/app/" .. service .. "/option" .. r % {SETTINGS}'),
    "tree": http(TREE),
    "put-4k": http('"/v1/kv/app/state/" .. service', method="PUT", body='string.format("%010d", r):rep(400)'),
    "node": http(f'"/v1/catalog/node/m" .. r % {NODES}'),
    "service-names": http('"/v1/catalog/services"', connections=4),
    "all-checks": http('"/v1/health/state/any"', connections=2),
    "ui-services": http('"/v1/internal/ui/services"', connections=1),
    "health-unique-wait": http(HEALTH + UNIQUE_WAIT),
    "health-unique-filter": http(HEALTH + ' .. "&filter=Service.ID%21%3Dx" .. unique'),
    "catalog-unique-wait": http(CATALOG + UNIQUE_WAIT),
    "catalog-unique-filter": http(CATALOG + ' .. "&filter=ServiceID%21%3Dx" .. unique'),
    "tree-unique-wait": http(TREE + UNIQUE_WAIT),
    "dns-unique-name": partial(dns, unique=True),
}


def throughput(case: Case, sites: dict[str, BusySite], label: str, seconds: float) -> Load:
    """Measure one round. Repeat it once if the client agent left the leader, as Consul's does every few minutes."""
    site = sites[label]

    def generate(_: list[Server]) -> Load:
        site.sort_agents()
        with site.changing():
            return case(site, seconds)

    load = site.datacenter.measure(CLIENT, generate)
    return site.datacenter.measure(CLIENT, generate) if load.astray else load


# --- watchers -------------------------------------------------------------------------------------------------


async def watch(agent: Server, path: str, token: str) -> None:
    """Repeat a blocking query until canceled."""
    index = 0
    while True:
        reader, writer = await asyncio.open_connection(agent.address, HTTP_PORT, limit=1 << 24)
        with closing(writer):
            writer.write(f"GET {path}?index={index} HTTP/1.0\r\nX-Consul-Token: {token}\r\n\r\n".encode())
            response = await reader.read()
        if (header := re.search(rb"X-Consul-Index: (\d+)", response)) is None:
            raise RuntimeError(f"{agent.name} refused {path}: {response[:300]!r}")
        index = int(header[1])


def read_latencies(site: BusySite, seconds: float) -> list[float]:
    """Read keys at a fixed rate. Return the sorted latencies, each counted from when the read was due."""
    start, latencies = time.monotonic(), list[float]()
    with closing(HTTPConnection(site.client.address, HTTP_PORT, timeout=60)) as link:
        while time.monotonic() < start + seconds:
            due_at = start + len(latencies) / READS_PER_S
            time.sleep(max(0.0, due_at - time.monotonic()))
            link.request("GET", f"/v1/kv/app/k/{len(latencies) % KEYS}", headers={"X-Consul-Token": site.token})
            response = link.getresponse()
            body = response.read()
            if response.status != 200:
                raise RuntimeError(f"{site.client.name} refused a read: {body[:300]!r}")
            latencies.append(time.monotonic() - due_at)
    return sorted(latencies)


async def deploy(site: BusySite, seconds: float) -> dict[str, float]:
    """Measure one round of changes with the watchers connected. All figures are in seconds."""
    queries = [(f"/v1/health/service/s{number}", site.tokens[0]) for number in range(min(site.services, WATCHED_MAX))]
    queries += itertools.product(("/v1/health/state/any", "/v1/catalog/services"), site.tokens[1:4])
    async with asyncio.TaskGroup() as group:
        watchers = [group.create_task(watch(site.client, *query)) for query in queries]
        await asyncio.sleep(4 + site.services / 300)  # until every query blocks
        meter = Meter(site.agents)
        with site.changing() as writes:
            latencies = await asyncio.to_thread(read_latencies, site, 2 * seconds)
        cpu_s = meter.read()[0]
        for watcher in watchers:
            watcher.cancel()
    p99_s = latencies[len(latencies) * 99 // 100]
    return {"cpu per change": cpu_s / len(writes), "read p99": p99_s, "write p50": median(writes)}


def deploy_rows(sites: dict[str, BusySite], options: argparse.Namespace) -> Iterator[dict[str, str]]:
    """Run the rounds of `deploy` and yield a table row for each figure. A ratio above 1 favors this checkout."""
    rounds: dict[str, list[dict[str, float]]] = {label: [] for label in sites}
    for number in range(options.rounds):
        for label in reversed(sites) if number % 2 else sites:
            sites[label].datacenter.entry(CLIENT)
            rounds[label].append(asyncio.run(deploy(sites[label], options.seconds)))
    for figure in rounds[OURS][0]:
        row = {"deploy": figure}
        for label, results in rounds.items():
            row[f"ms, {label}"] = f"{median(result[figure] for result in results) * 1e3:.1f}"
            if label != OURS:
                pairs = zip(results, rounds[OURS], strict=True)
                row[f"{label} / ours"] = f"{median(other[figure] / ours[figure] for other, ours in pairs):.2f}"
        yield row


def memory_row(label: str, site: BusySite) -> dict[str, str]:
    """Return a table row with the peak private memory of each agent."""
    site.sort_agents()
    row = {"peak private MiB": label}
    for role, agent in zip(("client agent", "leader", "follower 1", "follower 2"), site.agents, strict=True):
        row[role] = f"{peak_private_mib(agent):.0f}"
    return row


def main(arguments: list[str]) -> int:
    """Run the cases."""
    options, all_cases = parser(__doc__, rounds=5, seconds=3), [*CASES, "deploy"]
    options.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(all_cases))
    options.add_argument("--services", type=count, default=300, help="number of services (300)")
    options.add_argument("--seed", type=int, default=1, help="seed of the requests and changes (1)")
    args = options.parse_args(arguments)
    names = args.cases or all_cases
    if unknown := [name for name in names if name not in all_cases]:
        options.error(f"unknown case {', '.join(unknown)}; choose from: {', '.join(all_cases)}")
    need("wrk", "dnsperf")
    with secured(args) as (builds, folder, agents):
        sites = side_by_side(
            builds, lambda make: BusySite(*by_hand(agents, folder, make), services=args.services, seed=args.seed)
        )
        results = [
            alternate(name, list(sites), args, partial(throughput, CASES[name], sites), warm_s=WARM_S)
            for name in names
            if name in CASES
        ]
        if "deploy" in names:
            print(f"\n{table(list(deploy_rows(sites, args)))}")
        print(f"\n{table([memory_row(label, site) for label, site in sites.items()])}")
        return conclude(results) if results else 0
