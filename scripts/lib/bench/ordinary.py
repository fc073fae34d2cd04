"""Measure a cluster that is not saturated: `scripts/bench ordinary [OPTIONS] [CASE...]`.

The clusters and their data are those of `scripts/bench varied`. Every figure is a cost, so a ratio above 1 favors this
checkout. `single` sends one request at a time through the client agent, with pauses. Most of them are the first for
their name. `in-use` sends them for 30 names that were asked before, while the catalog changes. `neighbor` is `single`
while 16 connections list all checks. `checks` runs 50 HTTP checks a second, and then 50 HTTPS checks.
"""

from __future__ import annotations

import base64
import json
import ssl
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from statistics import median

from dnslib import EDNS0, DNSRecord, EDNSOption

from scripts.lib.bench.acl import ask
from scripts.lib.bench.frame import OURS, Make, Server, count, parser, private_mib, side_by_side, until
from scripts.lib.bench.rounds import table
from scripts.lib.bench.varied import SETTINGS, BusySite, http
from scripts.lib.bench.ways import CLIENT
from scripts.lib.bench.workload import by_hand, enrolled, secured
from tests.support.processes import DNS_PORT, HTTP_PORT

CASE_NAMES = ("idle", "changes", "single", "in-use", "checks", "neighbor")
PAUSE_S = 0.02
SETTLE_S = 10.0
NAMES_IN_USE = 30
WARM_UP_S = 3.0
CHECK_COUNT = 50
COOKIE_OPTION = 10

Costs = dict[str, float]
Case = Callable[[BusySite, float], Costs]


def cpu_ms(agent: Server) -> float:
    """Return the processor time of an agent's threads, which the scheduler counts in nanoseconds."""
    files = Path(f"/proc/{agent.pid}/task").glob("*/schedstat")
    return sum(int(file.read_text().split()[0]) for file in files) / 1e6


def cpu_rates(agents: list[Server], seconds: float) -> list[float]:
    starts = [cpu_ms(agent) for agent in agents]
    time.sleep(seconds)
    return [(cpu_ms(agent) - start) / seconds for agent, start in zip(agents, starts, strict=True)]


def idle(site: BusySite, seconds: float) -> Costs:
    rates = cpu_rates(site.agents, 2 * seconds)
    return {
        "three servers, cpu ms/s": sum(rates[1:]),
        "client, cpu ms/s": rates[0],
        "largest server, private MiB": max(map(private_mib, site.agents[1:])),
        "client, private MiB": private_mib(site.client),
    }


def changes(site: BusySite, seconds: float) -> Costs:
    with site.changing():
        return {"all agents, cpu ms/s": sum(cpu_rates(site.agents, seconds))}


def dns_ms(site: BusySite, service: str) -> float:
    """Time a query with a resolver's random letter case and cookie."""
    letters = (letter.upper() if site.random.getrandbits(1) else letter for letter in f"{service}.service.consul")
    query = DNSRecord.question("".join(letters))
    query.add_ar(EDNS0(udp_len=1232, opts=[EDNSOption(COOKIE_OPTION, site.random.randbytes(8))]))
    started_at = time.monotonic()
    reply = query.send(site.client.address, DNS_PORT, timeout=30)
    elapsed_s = time.monotonic() - started_at
    if not DNSRecord.parse(reply).rr:
        raise RuntimeError(f"{site.client.name} returned no address for {service}")
    return elapsed_s * 1000


def http_ms(site: BusySite, connection: HTTPConnection, path: str, body: str | None = None) -> float:
    headers = {"X-Consul-Token": site.random.choice(site.tokens), "Accept-Encoding": "gzip"}
    started_at = time.monotonic()
    connection.request("GET" if body is None else "PUT", path, body, headers)
    response = connection.getresponse()
    content = response.read()
    if response.status != 200:
        raise RuntimeError(f"{site.client.name} refused {path}: {content[:300]!r}")
    return (time.monotonic() - started_at) * 1000


def single(site: BusySite, seconds: float, name_count: int = 0, pause_s: float = PAUSE_S) -> Costs:
    def new_value() -> str:
        return base64.b64encode(site.random.randbytes(96)).decode()

    def transaction(service: str) -> str:
        return json.dumps([{"KV": {"Verb": "set", "Key": f"app/state/{service}", "Value": new_value()}}])

    samples = defaultdict(list)
    deadline = time.monotonic() + seconds
    with closing(HTTPConnection(site.client.address, HTTP_PORT, timeout=60)) as connection:
        send = partial(http_ms, site, connection)
        timers = {
            "DNS": partial(dns_ms, site),
            "health": lambda service: send(f"/v1/health/service/{service}?passing"),
            "key": lambda service: send(f"/v1/kv/app/{service}/option{site.random.randrange(SETTINGS)}"),
            "tree": lambda service: send(f"/v1/kv/app/{service}/?recurse"),
            "put": lambda service: send(f"/v1/kv/app/state/{service}", new_value()),
            "transaction": lambda service: send("/v1/txn", transaction(service)),
        }
        while time.monotonic() < deadline:
            for name, timer in timers.items():
                samples[name].append(timer(f"s{site.random.randrange(name_count or site.services)}"))
                time.sleep(pause_s)
    return {f"{name}, ms": median(values) for name, values in samples.items()}


def in_use(site: BusySite, seconds: float) -> Costs:
    name_count = min(NAMES_IN_USE, site.services)
    single(site, WARM_UP_S, name_count, pause_s=0)
    with site.changing():
        return single(site, seconds, name_count)


def neighbor(site: BusySite, seconds: float) -> Costs:
    with ThreadPoolExecutor(1) as thread, site.changing():
        reader = thread.submit(http('"/v1/health/state/any"'), site, seconds)
        costs = single(site, seconds)
        reader.result()
    return costs


def checks(urls: dict[str, str], site: BusySite, seconds: float) -> Costs:
    def all_pass() -> bool:
        statuses = ask(site.client, "GET /v1/agent/checks")
        return all(statuses[check_id]["Status"] == "passing" for check_id in check_ids)

    costs = {}
    check_ids = [f"probe{number}" for number in range(CHECK_COUNT)]
    for scheme, url in urls.items():
        for check_id in check_ids:
            check = {"Name": check_id, "HTTP": url, "Interval": "1s", "TLSSkipVerify": True}
            ask(site.client, "PUT /v1/agent/check/register", check)
        until(all_pass, 30, f"the {scheme} checks do not pass")
        costs[f"{scheme}, cpu ms/s"] = cpu_rates([site.client], seconds)[0]
        for check_id in check_ids:
            ask(site.client, f"PUT /v1/agent/check/deregister/{check_id}")
    return costs


class AcceptingHandler(BaseHTTPRequestHandler):
    """The target of the checks, and the receiver of notifications."""

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response_only(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_POST = do_GET


@contextmanager
def target_url(certificates: Path | None) -> Iterator[str]:
    """Run a local web server, with TLS if a directory of certificates is given."""
    with ThreadingHTTPServer(("127.0.0.1", 0), AcceptingHandler) as server, ThreadPoolExecutor(1) as thread:
        scheme = "http"
        if certificates is not None:
            scheme = "https"
            stem = certificates / "dc1-client-consul-0"
            tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            tls.load_cert_chain(f"{stem}.pem", f"{stem}-key.pem")
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread.submit(server.serve_forever)
        try:
            yield f"{scheme}://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


def measure(name: str, case: Case, sites: dict[str, BusySite], rounds: int, seconds: float) -> Iterator[dict[str, str]]:
    """Run the rounds of a case in alternating order, and yield a table row for each figure."""
    results: dict[str, list[Costs]] = {label: [] for label in sites}
    order = list(sites)
    for _ in range(rounds):
        for label in order:
            sites[label].datacenter.entry(CLIENT)
            results[label].append(case(sites[label], seconds))
        order.reverse()
    for figure in results[OURS][0]:
        row = {name: figure}
        for label, costs in results.items():
            row[label] = f"{median(cost[figure] for cost in costs):.2f}"
            if label != OURS:
                ratios = (other[figure] / ours[figure] for other, ours in zip(costs, results[OURS], strict=True))
                row[f"{label} / ours"] = f"{median(ratios):.2f}"
        yield row


def main(arguments: list[str]) -> int:
    """Run the cases."""
    options = parser(__doc__, rounds=5, seconds=5)
    options.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASE_NAMES))
    options.add_argument("--services", type=count, default=300, help="number of services (300)")
    options.add_argument("--seed", type=int, default=1, help="seed of the requests and changes (1)")
    options.add_argument("--enrolled", action="store_true", help="run this checkout enrolled, with a receiver")
    args = options.parse_args(arguments)
    if unknown := [name for name in args.cases if name not in CASE_NAMES]:
        options.error(f"unknown case {', '.join(unknown)}; choose from: {', '.join(CASE_NAMES)}")
    with secured(args) as (builds, folder, agents), target_url(None) as http_url, target_url(folder) as https_url:
        receiver_file = folder / "receiver.json"
        receiver_file.write_text(json.dumps({"notifications": [{"url": http_url}]}))

        def start(make: Make) -> BusySite:
            if args.enrolled and make.label == OURS:
                cluster = enrolled(agents, folder, make, f"-config-file={receiver_file}")
            else:
                cluster = by_hand(agents, folder, make)
            return BusySite(*cluster, services=args.services, seed=args.seed)

        sites = side_by_side(builds, start)
        time.sleep(SETTLE_S)
        cases: dict[str, Case] = {"idle": idle, "changes": changes, "single": single, "neighbor": neighbor}
        cases["in-use"] = in_use
        cases["checks"] = partial(checks, {"HTTP": http_url, "HTTPS": https_url})
        for name in args.cases or CASE_NAMES:
            rows = list(measure(name, cases[name], sites, args.rounds, args.seconds))
            print(f"\n{table(rows)}", flush=True)
    return 0
