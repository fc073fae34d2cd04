"""Measure typical application requests on a production setup: `scripts/bench workload [OPTIONS] [CASE...]`.

Each implementation runs three servers and a client agent, with default-deny ACLs, verified TLS and gossip encryption.
All requests go to the client agent with an application token. Unless that agent follows the leader automatically, it is
steered to the leader, or to a follower with `--via follower`. Each write has a new value. CPU time per request is shown
for the client agent, the leader and the two followers, in that order.

The `*-alone` cases use one connection, and the others use 32. The `watch-*` cases run 1000 blocking reads, timed from
the change until the last reader starts receiving its response. The goal is 1.5 times Consul's rate. With `--enrolled`,
the pyconsul cluster is created with `-init`, and is also compared with a manually configured one.
"""

from __future__ import annotations

import argparse
import json
import resource
import selectors
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from scripts.lib.bench.acl import ask
from scripts.lib.bench.dns import dnsperf
from scripts.lib.bench.frame import (
    START_TIMEOUT_S,
    Fleet,
    Load,
    Make,
    Meter,
    Server,
    fleet,
    leader_of,
    makes,
    need,
    parser,
    peers_of,
    side_by_side,
    until,
    wrk,
)
from scripts.lib.bench.rounds import alternate, conclude
from scripts.lib.bench.ways import CLIENT, RELAYED, Datacenter
from tests.support.acl_cluster import ROOT, rule
from tests.support.processes import HTTP_PORT

GOAL, WATCHERS, KEYS, INSTANCES = 1.5, 1000, 2000, 20
RULES = "".join(
    rule(f"{kind}_prefix", name, level)
    for kind, name, level in (
        ("key", "app/", "write"),
        ("service", "", "write"),
        ("node", "", "read"),
        ("session", "", "write"),
    )
)


def write_settings(folder: Path, role: str) -> None:
    """Write the configuration for a server, a client or an enrolled agent."""
    config = {"log_level": "warn", "limits": {"http_max_conns_per_client": 5000}}
    config |= {"acl": {"tokens": {"master": ROOT, "default": ROOT}}} if role == "enrolled" else {
        "encrypt": "cg8StVXbQJ0gPvMd9o7yrg==",
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"master": ROOT, "agent": ROOT, "default": ROOT}},
        "verify_incoming_rpc": True, "verify_outgoing": True, "verify_server_hostname": True,
        "ca_file": f"{folder}/consul-agent-ca.pem", "cert_file": f"{folder}/dc1-{role}-consul-0.pem",
        "key_file": f"{folder}/dc1-{role}-consul-0-key.pem",
    }  # fmt: skip
    (folder / f"{role}.json").write_text(json.dumps(config))


@contextmanager
def secured(args: argparse.Namespace) -> Iterator[tuple[list[Make], Path, Fleet]]:
    """Provide the implementations, a directory with the certificates and settings of a secure cluster, and a fleet."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with makes(args) as builds, tempfile.TemporaryDirectory() as folder, fleet(args, multiplier=5) as agents:
        for words in ("tls ca create", "tls cert create -server", "tls cert create -client", "cluster prepare -out ."):
            command, environ = [*builds[0].command, *words.split()], {"PYTHONPATH": str(builds[0].folder)}
            subprocess.run(command, cwd=folder, env=environ, stdout=subprocess.DEVNULL, check=True)
        for role in ("server", "client", "enrolled"):
            write_settings(Path(folder), role)
        yield builds, Path(folder), agents


def by_hand(agents: Fleet, folder: Path, make: Make) -> tuple[list[Server], Server]:
    """Start manually configured servers and a client, using the certificates in `folder`."""
    servers = agents.cluster(make, 3, [f"-config-file={folder}/server.json"])
    return servers, agents.client(make, servers, [f"-config-file={folder}/client.json"])


def enrolled(
    agents: Fleet, folder: Path, make: Make, *server_flags: str, server_count: int = 3
) -> tuple[list[Server], Server]:
    """Start servers and a client that enroll using the files that `cluster prepare` wrote to `folder`."""
    common_flags = [f"-config-file={folder}/enrolled.json", "-retry-interval=1s", *server_flags]
    first = agents.start(make, ["-init", f"-init-file={folder}/init.secret", *common_flags])
    joining = [f"-join-token-file={folder}/server.token", f"-retry-join={first.address}", *common_flags]
    servers = [first, *(agents.start(make, joining) for _ in range(server_count - 1))]
    until(
        lambda: leader_of(first) != "" and peers_of(first) == len(servers),
        START_TIMEOUT_S,
        "not all agents have enrolled",
    )
    return servers, agents.client(make, servers, [f"-join-token-file={folder}/client.token", common_flags[0]])


def wait_for_registration(client: Server) -> None:
    """Wait until a client agent's node is in the catalog."""
    until(lambda: client.name.encode() in client.tried("GET", "/v1/catalog/nodes")[1], START_TIMEOUT_S, "no client")


class Site:
    """One implementation's cluster, loaded with test data. The first of `agents` is the client."""

    def __init__(self, servers: list[Server], client: Server) -> None:
        self.client = client
        self.agents, self.datacenter = [client, *servers], Datacenter(servers, client)
        wait_for_registration(client)
        for agent in self.agents:  # Consul 1.8 starts in its legacy ACL mode
            until(lambda at=agent: at.tried("GET", "/v1/acl/policies")[0] == 200, START_TIMEOUT_S, "ACLs are not ready")
        ask(client, "PUT /v1/acl/policy", {"Name": "app", "Rules": RULES})
        self.token = ask(client, "PUT /v1/acl/token", {"Policies": [{"Name": "app"}]})["SecretID"]
        client.transact([{"KV": {"Verb": "set", "Key": f"app/k/{n}", "Value": "eHh4" * 22}} for n in range(KEYS)])
        for number in range(INSTANCES):
            self.register(number, 80)
        ask(client, "PUT /v1/agent/service/register", {"Name": "job", "Check": {"CheckID": "beat", "TTL": "1h"}})
        self.session = ask(client, "PUT /v1/session/create", {"TTL": "1h", "LockDelay": "0s"})["ID"]

    def sort_agents(self) -> None:
        """Put the current leader second in `agents`, after the client."""
        leader = self.datacenter.leader()
        self.agents = [self.client, *sorted(self.datacenter.servers, key=lambda server: server is not leader)]

    def register(self, number: int, port: int) -> None:
        """Register an instance of `web` on its own node."""
        service = {"Service": "web", "Port": port, "Tags": ["prod"], "Meta": {"v": str(number % 2)}}
        row = {"Node": f"host{number}", "Address": f"127.1.0.{number + 1}", "Service": service}
        row["Check"] = {"Name": "up", "Status": "passing", "ServiceID": "web"}
        ask(self.client, "PUT /v1/catalog/register", row)


def http(
    method: str, path: str, body: str, site: Site, seconds: float, *, closes: bool = False, alone: bool = False
) -> Load:
    """Measure one kind of HTTP request.

    `path` and `body` are Lua expressions. They can use the request counter `n`, the per-run value `run` and the site's
    `session`.
    """
    headers = f'["X-Consul-Token"]="{site.token}"' + (', ["Connection"]="close"' if closes else "")
    script = f'n = 0; run = "{time.monotonic_ns()}"; session = "{site.session}"\n'
    script += f'function request() n = n + 1; return wrk.format("{method}", {path}, {{{headers}}}, {body}) end\n'
    return wrk(site.agents, "/", seconds, connections=1 if alone else 32, script=script)


def dns(mode: str, site: Site, seconds: float) -> Load:
    questions = ["web.service.consul SRV", "web.service.consul A", "host3.node.consul A"]
    load = dnsperf(site.agents, questions, 4, "-m", mode, "-l", str(seconds), "-v", "-t", "1")
    # Both implementations close the connection after 128 queries, even if more are pending.
    return replace(load, errors=0) if mode == "tcp" else load


def watch(path: str, change: Callable[[Site], object], site: Site, _: float) -> Load:
    index = site.client.call("GET", path).headers["x-consul-index"]
    request = f"GET {path}?index={index} HTTP/1.1\r\nHost: a\r\nX-Consul-Token: {site.token}\r\n\r\n".encode()
    with selectors.DefaultSelector() as selector, ExitStack() as links:
        for _ in range(WATCHERS):
            link = links.enter_context(socket.create_connection((site.client.address, HTTP_PORT)))
            link.sendall(request)
            selector.register(link, selectors.EVENT_READ, link)
        time.sleep(1.5)
        errors, times = len(selector.select(0)), []
        meter, started_at = Meter(site.agents), time.monotonic()
        change(site)
        while selector.get_map() and (ready := selector.select(60)):
            for key, _ in ready:
                errors += not key.data.recv(65536).startswith(b"HTTP/1.1 200")
                selector.unregister(key.fileobj)
                times.append(time.monotonic() - started_at)
        errors += WATCHERS - len(times)
        return Load(len(times), times[-1], times[len(times) // 2], times[len(times) * 99 // 100], errors, *meter.read())


def get(path: str, **options: bool) -> Callable[[Site, float], Load]:
    return partial(http, "GET", path, "nil", **options)


def put(path: str, body: str = "nil") -> Callable[[Site, float], Load]:
    return partial(http, "PUT", path, body)


KEY = f'"/v1/kv/app/k/" .. n % {KEYS}'
CASES: dict[str, Callable[[Site, float], Load]] = {
    "key": get(KEY),
    "key-consistent": get(f'{KEY} .. "?consistent"'),
    "key-new-connection": get(KEY, closes=True),
    "health": get('"/v1/health/service/web?passing"'),
    "health-cached": get('"/v1/health/service/web?passing&cached"'),
    "health-filter": get('"/v1/health/service/web?stale&filter=Service.Meta.v%3D%3D1"'),
    "agent-services": get('"/v1/agent/services"'),
    "put": put('"/v1/kv/app/w/" .. n % 2000', "run .. n"),
    "key-alone": get(KEY, alone=True),
    "put-alone": partial(http, "PUT", '"/v1/kv/app/w/" .. n % 2000', "run .. n", alone=True),
    "put-lock": put('"/v1/kv/app/l/" .. n % 2000 .. "?acquire=" .. session', "run .. n"),
    "transaction": put(
        '"/v1/txn"',
        """'[{"KV":{"Verb":"set","Key":"app/t/' .. n % 2000 .. '","Value":"eHh4","Flags":1' .. run:sub(-6) .. n"""
        """ .. '}},{"KV":{"Verb":"get","Key":"app/k/1"}}]'""",
    ),
    "session-renew": put('"/v1/session/renew/" .. session'),
    "ttl-pass": put('"/v1/agent/check/pass/beat"'),
    "register": put(
        '"/v1/agent/service/register"',
        """'{"Name":"api","ID":"api' .. n % 50 .. '","Port":80,"Meta":{"n":"' .. run .. n .. '"}}'""",
    ),
    "watch-key": partial(
        watch, "/v1/kv/app/k/0", lambda site: site.client.put("/v1/kv/app/k/0", b"%d" % time.time_ns())
    ),
    "watch-health": partial(watch, "/v1/health/service/web", lambda site: site.register(0, 1 + time.time_ns() % 60000)),
    "dns-udp": partial(dns, "udp"),
    "dns-tcp": partial(dns, "tcp"),
}


def main(arguments: list[str]) -> int:
    """Run the cases."""
    options = parser(__doc__, rounds=5, seconds=2)
    options.add_argument("cases", nargs="*", metavar="CASE")
    options.add_argument("--enrolled", action="store_true", help="run pyconsul as an enrolled cluster")
    options.add_argument(
        "--via", choices=("leader", "follower"), default="leader", help="the server that the client agent uses"
    )
    args = options.parse_args(arguments)
    if unknown := [case for case in args.cases if case not in CASES]:
        options.error(f"unknown case {', '.join(unknown)}; choose from: {', '.join(CASES)}")
    need("wrk", "dnsperf")
    with secured(args) as (builds, folder, agents):
        setups = {builds[0].label: enrolled} if args.enrolled else {}
        builds += [replace(builds[0], label="by-hand")] if args.enrolled else []
        sites = side_by_side(builds, lambda make: Site(*setups.get(make.label, by_hand)(agents, folder, make)))

        def measure(name: str, label: str, seconds: float) -> Load:
            site = sites[label]
            site.datacenter.entry(CLIENT if args.via == "leader" else RELAYED)
            site.sort_agents()
            return CASES[name](site, seconds)

        names = args.cases or CASES
        return conclude([alternate(name, list(sites), args, partial(measure, name), goal=GOAL) for name in names])
