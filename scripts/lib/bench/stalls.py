"""Measure the longest event loop iteration, in CPU time, while an agent handles one large request.

    scripts/bench stalls [--scale 1] [--only keys services watchers policies monitoring]

Reads go to both a server and a client agent, using a token with limited read access. The benchmark fails if an
iteration takes more than 100 ms. It also shows the server's memory before the keys are written and after they are
deleted.
"""

from __future__ import annotations

import json
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory

from pyconsul_agent.env.daemon.heap import MAINTENANCE_INTERVAL_S
from pyconsul_agent.env.descriptors import raise_limit
from scripts.lib.bench.frame import OURS, PER_TXN, Make, Server, fleet, parser, until
from tests.support.processes import HTTP_PORT, ROOT

LIMIT_S = 0.1
KEYS, SERVICES, WATCHERS, POLICIES = 100_000, 50_000, 10_000, 5000
FAILING_INSTANCES = 5000
RECEIVER = ("127.0.0.1", 18599)
PER_NODE, PER_NAME = 50, 10
WATCHERS_AT_A_CLIENT_MAX = 4000
"""One connection to a server carries 4,096 calls at a time."""
SECRET = "00000000-0000-4000-8000-000000000001"
READER = (
    'key_prefix "k/" { policy = "read" } node_prefix "n" { policy = "read" } service_prefix "s" { policy = "read" }'
)
CONFIG = (
    f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ master = "{SECRET}" default = "{SECRET}" }} }}',
    '-hcl=history { kv_prefixes = ["kept/"] }',
    "-hcl=limits { http_max_conns_per_client = 0 }",
)
NOTIFICATIONS = f'-hcl=notifications = [{{ url = "http://{RECEIVER[0]}:{RECEIVER[1]}/" }}]'


class Table:
    """The two agents, and the rows that were measured."""

    def __init__(self, server: Server, client: Server, folder: Path) -> None:
        self.server, self.client, self._folder = server, client, folder
        self.longest_s = 0.0
        self.reader = self.token([READER], "reader")

    def ask(self, agent: Server, method: str, path: str, body: object = None, status: int = 200) -> bytes:
        """Send a request that must return `status`, and return the response body."""
        reply = agent.call(method, path, None if body is None else json.dumps(body).encode(), timeout_s=300)
        if reply.status != status:
            raise RuntimeError(f"{method} {path}: {reply.status} {reply.body[:300]!r}")
        return reply.body

    def token(self, rules: Sequence[str], name: str) -> str:
        """Create a token with one policy per entry in `rules`, and return its secret."""
        policies = [
            self.ask(self.server, "PUT", "/v1/acl/policy", {"Name": f"{name}-{number}", "Rules": text})
            for number, text in enumerate(rules)
        ]
        links = [{"ID": json.loads(policy)["ID"]} for policy in policies]
        return json.loads(self.ask(self.server, "PUT", "/v1/acl/token", {"Policies": links}))["SecretID"]

    def transact(self, operations: Sequence[object]) -> None:
        """Apply transaction operations on the server."""
        for begin in range(0, len(operations), PER_TXN):
            self.ask(self.server, "PUT", "/v1/txn", operations[begin : begin + PER_TXN])

    def measure(self, name: str, work: Callable[[], object]) -> None:
        """Measure `work` and print a result row."""
        before = [len(self._turns(agent)) for agent in (self.server, self.client)]
        work()
        time.sleep(0.1)
        server_s, client_s = (
            max(self._turns(agent)[count:], default=0.0)
            for agent, count in zip((self.server, self.client), before, strict=True)
        )
        self.longest_s = max(self.longest_s, server_s, client_s)
        print(f"{name:<72}{server_s * 1e3:>8.0f}{client_s * 1e3:>8.0f}", flush=True)

    def read(self, path: str, token: str = "") -> None:
        """Measure a read on the server and on the client agent, and print the results."""
        target = f"{path}{'&' if '?' in path else '?'}token={token or self.reader}"
        for role, agent in (("server", self.server), ("client", self.client)):
            self.measure(f"{path} at the {role}", lambda agent=agent: self.ask(agent, "GET", target))

    def _turns(self, agent: Server) -> list[float]:
        return [float(line) for line in (self._folder / f"{agent.pid}.turns").read_text().split()]


def keys(table: Table, scale: float) -> None:
    """Measure listing and deleting keys, and how much memory is released."""
    before = table.server.memory_kib()
    _write_keys(table, "k/", scale)
    table.read("/v1/kv/k/?recurse")
    table.read("/v1/kv/k/?keys")
    tree, write = {"KV": {"Verb": "get-tree", "Key": "k/"}}, {"KV": {"Verb": "set", "Key": "written"}}
    for name, operations in (("get-tree", [tree]), ("get-tree and set", [tree, write])):
        table.measure(f"/v1/txn, {name}, at the client", partial(table.ask, table.client, "PUT", "/v1/txn", operations))
    failing = [{"KV": {"Verb": "delete-tree", "Key": "k/"}}, {"KV": {"Verb": "get", "Key": "absent"}}]
    table.measure("/v1/txn, delete-tree, taken back", partial(table.ask, table.client, "PUT", "/v1/txn", failing, 409))
    peak = table.server.memory_kib("VmHWM")
    table.measure("DELETE /v1/kv/k/?recurse", lambda: table.ask(table.server, "DELETE", "/v1/kv/k/?recurse"))
    time.sleep(MAINTENANCE_INTERVAL_S + 1)
    print(f"    server: {before >> 10} MiB before, {peak >> 10} at most, {table.server.memory_kib() >> 10} after")
    _write_keys(table, "kept/", scale)
    table.measure(
        "DELETE, with values in the journal", lambda: table.ask(table.server, "DELETE", "/v1/kv/kept/?recurse")
    )


def _write_keys(table: Table, prefix: str, scale: float) -> None:
    count = int(KEYS * scale)
    table.transact([{"KV": {"Verb": "set", "Key": f"{prefix}{n}", "Value": "eHh4" * 16}} for n in range(count)])


def services(table: Table, scale: float) -> None:
    """Measure full and filtered catalog reads, and the web UI's lists."""
    count = int(SERVICES * scale)
    table.transact(
        [
            {"Node": {"Verb": "set", "Node": {"Node": f"n{n}", "Address": "127.0.0.9"}}}
            for n in range(count // PER_NODE + 1)
        ]
    )
    operations: list[object] = []
    for n in range(count):
        node, name = f"n{n // PER_NODE}", f"s{n // PER_NAME}" if n % 2 else "same"
        service = {"ID": f"s{n}", "Service": name, "Port": 80, "Tags": ["a"]}
        check = {"Node": node, "CheckID": f"c{n}", "Name": "up", "ServiceID": f"s{n}", "Status": "passing"}
        operations += [{"Service": {"Verb": "set", "Node": node, "Service": service}}]
        operations += [{"Check": {"Verb": "set", "Check": check}}]
    table.transact(operations)
    for path in (
        "/v1/catalog/services",
        "/v1/catalog/services?filter=ServicePort==80",
        "/v1/catalog/service/same",
        "/v1/health/service/same?passing&filter=Service.Port==80",
        "/v1/health/state/any",
        "/v1/internal/ui/services",
        "/v1/internal/ui/nodes",
    ):
        table.read(path)


def watchers(table: Table, scale: float) -> None:
    """Measure waking all watchers of one key."""
    count = int(WATCHERS * scale)
    for role, agent, limit in (("server", table.server, count), ("client", table.client, WATCHERS_AT_A_CLIENT_MAX)):
        table.ask(table.server, "PUT", "/v1/kv/watched", role)
        index = json.loads(table.ask(table.server, "GET", "/v1/kv/watched"))[0]["ModifyIndex"]
        links = [socket.create_connection((agent.address, HTTP_PORT), 120) for _ in range(min(count, limit))]
        try:
            for link in links:
                link.sendall(b"GET /v1/kv/watched?index=%d HTTP/1.1\r\nHost: a\r\n\r\n" % index)
            until(lambda: _is_idle(table.server) and _is_idle(table.client), 120, "the watchers did not settle")
            table.measure(f"{len(links)} watchers woken at the {role}", lambda links=links: _wake(table, links))
        finally:
            for link in links:
                link.close()


def _is_idle(agent: Server) -> bool:
    before_s = agent.cpu_s()
    time.sleep(0.5)
    return agent.cpu_s() - before_s < 0.04


def _wake(table: Table, links: Sequence[socket.socket]) -> None:
    table.ask(table.server, "PUT", "/v1/kv/watched", "changed")
    if not all(link.recv(4096).startswith(b"HTTP/1.1 200") for link in links):
        raise RuntimeError("a watcher has failed")


def policies(table: Table, scale: float) -> None:
    """Measure the first use of a token with many policies."""
    rules = [f'key_prefix "p{n}/" {{ policy = "read" }}' for n in range(int(POLICIES * scale))]
    token = table.token(rules, "many")
    table.read("/v1/catalog/nodes", token)
    table.read("/v1/agent/services", token)


def monitoring(table: Table, scale: float) -> None:
    """Measure the evaluation of many failing instances, their gauges, and a receiver's incidents."""
    count = int(FAILING_INSTANCES * scale)
    nodes = [f"m{n}" for n in range(count // PER_NODE + 1)]
    table.transact([{"Node": {"Verb": "set", "Node": {"Node": node, "Address": "127.0.0.9"}}} for node in nodes])

    def check(n: int, status: str) -> object:
        fields = {"CheckID": f"f{n}", "Name": "up", "ServiceID": f"f{n}", "Status": status, "Output": "refused"}
        return {"Check": {"Verb": "set", "Check": {"Node": nodes[n // PER_NODE], **fields}}}

    def keep_changing(seconds: int) -> None:
        for second in range(seconds):
            table.transact([check(0, "critical" if second % 2 else "warning")])
            time.sleep(1)

    operations: list[object] = []
    for n in range(count):
        service = {"ID": f"f{n}", "Service": f"failing{n % (count // PER_NAME)}", "Port": 80}
        operations += [{"Service": {"Verb": "set", "Node": nodes[n // PER_NODE], "Service": service}}]
        operations += [check(n, "passing")]
    table.transact(operations)
    with _receiver() as received:
        table.transact([check(n, "critical") for n in range(count)])
        table.measure(f"{count} failing instances, until their incidents are sent", partial(keep_changing, 60))
        table.measure("/v1/status/problems", lambda: table.ask(table.server, "GET", "/v1/status/problems"))
    if not received:
        raise RuntimeError("the receiver got no message")


@contextmanager
def _receiver() -> Iterator[list[bytes]]:
    """Accept the server's notifications, and collect them."""
    received = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            received.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.wfile.write(b"HTTP/1.0 204 No Content\r\n\r\n")

    with HTTPServer(RECEIVER, Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield received
        finally:
            server.shutdown()


PARTS = {part.__name__: part for part in (keys, watchers, policies, services, monitoring)}


def main(arguments: list[str]) -> int:
    """Run the benchmark and return the exit code."""
    arg_parser = parser(__doc__, rounds=1, seconds=0)
    arg_parser.add_argument("--scale", type=float, default=1.0, help="multiplier for all sizes (1)")
    arg_parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    options = arg_parser.parse_args(arguments)
    raise_limit()
    with TemporaryDirectory(prefix="bench-") as folder, fleet(options) as agents:
        make = Make(OURS, (options.python, "-m", "scripts.lib.bench.turns", folder), ROOT)
        [server] = agents.cluster(make, 1, (*CONFIG, NOTIFICATIONS))
        until(lambda: server.tried("GET", "/v1/acl/token/self")[0] == 200, 30, "ACLs are not set up")
        table = Table(server, agents.client(make, [server], CONFIG), Path(folder))
        print(f"{'longest turn in ms':<72}{'server':>8}{'client':>8}")
        for name in options.only:
            PARTS[name](table, options.scale)
    return int(table.longest_s > LIMIT_S)
