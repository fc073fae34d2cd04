"""Measure event loop stalls and leader stability while many clients watch one large, gzipped response.

    scripts/bench crowd [--watchers 500] [--writes 20] [--only key tree health] [--tokens 1 50]

Three servers and a client agent run with ACLs. The watchers connect to the leader, a follower and the client agent in
turn. Each write is sent once all watchers have seen the previous one. The key has 250 kB of random bytes, the tree has
500 keys of 500 bytes, and the service has 100 instances. The benchmark fails if there is an election, or if one event
loop iteration takes more than 100 ms of CPU time.
"""

from __future__ import annotations

import base64
import gzip
import http.client
import itertools
import json
import random
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.lib.bench.frame import OURS, Make, Server, allow_connections, count, fleet, parser, until
from scripts.lib.bench.stalls import CONFIG, LIMIT_S
from tests.support.processes import HTTP_PORT, ROOT

KEY_BYTES, TREE_KEYS, TREE_VALUE_BYTES, INSTANCES = 250_000, 500, 500, 100
READER = " ".join(f'{kind}_prefix "" {{ policy = "read" }}' for kind in ("key", "node", "service"))
SETTLE_S = 0.3

Write = Callable[[int], None]


def key(server: Server) -> tuple[str, Write]:
    """Return the path for watching one large key, and a function that changes the key."""
    return "/v1/kv/ring?", lambda _: server.put("/v1/kv/ring", random.randbytes(KEY_BYTES))


def tree(server: Server) -> tuple[str, Write]:
    """Return the path for watching a key tree, and a function that changes the tree."""
    values = (base64.b64encode(random.randbytes(TREE_VALUE_BYTES)).decode() for _ in range(TREE_KEYS))
    server.transact([{"KV": {"Verb": "set", "Key": f"tree/{n}", "Value": value}} for n, value in enumerate(values)])
    return "/v1/kv/tree/?recurse&", lambda number: server.put("/v1/kv/tree/0", b"%f" % time.time())


def health(server: Server) -> tuple[str, Write]:
    """Return the path for watching a service's health, and a function that changes the service."""

    def register(number: int) -> None:
        check = {"Name": "up", "ServiceID": "web", "Status": "passing", "Output": str(time.time())}
        row = {"Node": f"n{number}", "Address": "127.0.0.9", "Service": {"Service": "web", "Port": 80}, "Check": check}
        server.put("/v1/catalog/register", json.dumps(row).encode())

    for number in range(INSTANCES):
        register(number)
    return "/v1/health/service/web?passing&", lambda number: register(number % INSTANCES)


SUBJECTS = {subject.__name__: subject for subject in (key, tree, health)}


def tokens(server: Server, number: int) -> list[str]:
    """Create `number` tokens that can read everything, and return their secrets."""
    server.put("/v1/acl/policy", json.dumps({"Name": "reader", "Rules": READER}).encode())
    body = json.dumps({"Policies": [{"Name": "reader"}]}).encode()
    return [json.loads(server.request("PUT", "/v1/acl/token", body)[1])["SecretID"] for _ in range(number)]


def watch(agent: Server, path: str, write: Write, secrets: Sequence[str], watchers: int, writes: int) -> None:
    """Run the watchers through a series of writes. Raises RuntimeError if their responses differ."""
    with ExitStack() as stack:
        links = [
            stack.enter_context(closing(http.client.HTTPConnection(agent.address, HTTP_PORT, timeout=120)))
            for _ in range(watchers)
        ]
        index = agent.call("GET", path).headers["x-consul-index"]
        for number in range(writes):
            for position, link in enumerate(links):
                headers = {"Accept-Encoding": "gzip", "X-Consul-Token": secrets[position % len(secrets)]}
                link.request("GET", f"{path}index={index}", headers=headers)
            time.sleep(SETTLE_S)
            write(number)
            replies = (link.getresponse() for link in links)
            answers = {(reply.status, reply.headers["X-Consul-Index"], reply.read()) for reply in replies}
            (status, new_index, body), *other_answers = answers
            if other_answers or status != 200 or new_index == index or not json.loads(gzip.decompress(body)):
                raise RuntimeError(f"{path}: {[(*answer[:2], answer[2][:100]) for answer in answers]}")
            index = new_index


def terms(servers: Sequence[Server]) -> list[str]:
    """Return each server's Raft term."""
    return [json.loads(server.request("GET", "/v1/agent/self")[1])["Stats"]["raft"]["term"] for server in servers]


def measure(name: str, work: Callable[[], None], agents: Sequence[Server], folder: Path, writes: int) -> bool:
    """Print a result row and return whether it is within the limits. The last of `agents` is the client agent."""

    def turns() -> list[list[str]]:
        return [(folder / f"{agent.pid}.turns").read_text().split() for agent in agents]

    before, term, used_s = turns(), terms(agents[:-1]), sum(agent.cpu_s() for agent in agents)
    work()
    used_s = sum(agent.cpu_s() for agent in agents) - used_s
    longest_s = max(
        (float(turn) for old, new in zip(before, turns(), strict=True) for turn in new[len(old) :]), default=0.0
    )
    had_election = terms(agents[:-1]) != term
    print(f"{name:<40}{longest_s * 1e3:>16.0f}{used_s / writes * 1e3:>24.0f}{'  ELECTION' * had_election}", flush=True)
    return longest_s <= LIMIT_S and not had_election


def main(arguments: list[str]) -> int:
    """Run the benchmark and return the exit code."""
    arg_parser = parser(__doc__, rounds=1, seconds=0)
    arg_parser.add_argument("--watchers", type=count, default=500)
    arg_parser.add_argument("--writes", type=count, default=20)
    arg_parser.add_argument("--only", nargs="+", choices=SUBJECTS, default=list(SUBJECTS))
    arg_parser.add_argument(
        "--tokens", nargs="+", type=count, default=[1, 50], help="number of tokens that the watchers share (1 50)"
    )
    options = arg_parser.parse_args(arguments)
    allow_connections(options.watchers)
    all_passed = True
    with TemporaryDirectory(prefix="bench-") as folder, fleet(options) as agents:
        make = Make(OURS, (options.python, "-m", "scripts.lib.bench.turns", folder), ROOT)
        servers = agents.cluster(make, 3, CONFIG)
        leader = servers[0]
        until(lambda: leader.tried("GET", "/v1/acl/token/self")[0] == 200, 30, "ACLs are not set up")
        client, secrets = agents.client(make, servers, CONFIG), tokens(leader, max(options.tokens))
        print(f"{'':<40}{'longest turn, ms':>16}{'processor ms per write':>24}")
        for subject in options.only:
            path, write = SUBJECTS[subject](leader)
            write(0)
            places = {"leader": leader, "follower": servers[1], "client": client}
            for (role, agent), number in itertools.product(places.items(), options.tokens):
                work = partial(watch, agent, path, write, secrets[:number], options.watchers, options.writes)
                name = f"{subject} at the {role}, tokens: {number}"
                all_passed &= measure(name, work, [*servers, client], Path(folder), options.writes)
    return int(not all_passed)
