"""HTTP reads: requests per second, p99 and CPU per request.

    scripts/bench http [CASE...] [--rounds 5] [--seconds 0.6] [--against REV]

wrk -t1 -c32. At a single server: kv, health, nodes, leader, recurse and stale ask for one thing again and again, many
and many-stale for 10,000 keys in turn; mixed is health with every tenth request a write of a key, and churn with every
tenth a registration, so that no answer can be given twice for long.

With three servers and a client agent: follower and client ask for one key, follower-many and client-many for 10,000;
each has a form that ends in -stale (client-stale asks for the health of a service). The client agent is made to ask the
leader; in relayed-many a follower, which asks on. client-traced has a bearer token and another traceparent each time.
client-cached, client-consistent and client-closing (a connection for each request) show the general path, and have no
goal. CPU is that of all agents. The exit code is 1 when a goal is missed.
"""

from __future__ import annotations

import argparse
import json
import random
from dataclasses import dataclass

from scripts.benches.frame import Load, Server, fleet, makes, need_wrk, parser, wrk
from scripts.benches.rounds import NO_GOAL, WARM_S, Rounds, alternate, conclude
from scripts.benches.ways import CACHE, CLIENT, FOLLOWER, LEADER, RELAYED, Datacenter, datacenters

MANY = 10_000
MANY_WARM_S = 1.0
SERVICES = 3
TREE = 50
SCRIPTS = {
    "many": f"""
local count, before, after = first
function init()
  before, after = wrk.format("GET"):match("(.*)KEY(.*)")
end
function request()
  count = (count + 7919) % {MANY}
  return before .. count .. after
end
""",
    "traced": """
local count = first * 1000000
function request()
  count = count + 1
  return wrk.format("GET", nil, {Authorization = "Bearer bench", traceparent = string.format("00-%032x-1-01", count)})
end
""",
    "closing": 'wrk.headers["Connection"] = "close"\n',
    "mixed": """
local count = 0
function request()
  count = count + 1
  if count % 10 == 0 then return wrk.format("PUT", "/v1/kv/mixed", nil, "value " .. count) end
  return wrk.format("GET", "/v1/health/service/web")
end
""",
    "churn": """
local count = 0
function request()
  count = count + 1
  if count % 10 == 0 then
    local address = "10.1.1." .. count % 250
    return wrk.format("PUT", "/v1/catalog/register", nil, '{"Node": "other", "Address": "' .. address .. '"}')
  end
  return wrk.format("GET", "/v1/health/service/web")
end
""",
}


@dataclass(frozen=True)
class Case:
    """What is asked where. `goal` is the least rate, as a multiple of Consul's."""

    way: str
    path: str
    goal: float = 1.0
    script: str = ""


KEY, KEYS, HEALTH = "/v1/kv/foo", "/v1/kv/many/KEY", "/v1/health/service/web"
CASES = {
    "kv": Case(LEADER, KEY),
    "health": Case(LEADER, HEALTH),
    "nodes": Case(LEADER, "/v1/catalog/nodes"),
    "leader": Case(LEADER, "/v1/status/leader"),
    "recurse": Case(LEADER, "/v1/kv/tree/?recurse"),
    "stale": Case(LEADER, f"{KEY}?stale"),
    "many": Case(LEADER, KEYS, 2, "many"),
    "many-stale": Case(LEADER, f"{KEYS}?stale", 2, "many"),
    "mixed": Case(LEADER, "/", script="mixed"),
    "churn": Case(LEADER, "/", script="churn"),
    "follower": Case(FOLLOWER, KEY, 2),
    "follower-stale": Case(FOLLOWER, f"{KEY}?stale", 2),
    "follower-many": Case(FOLLOWER, KEYS, 2, "many"),
    "follower-many-stale": Case(FOLLOWER, f"{KEYS}?stale", 2, "many"),
    "client": Case(CLIENT, KEY, 2),
    "client-stale": Case(CLIENT, f"{HEALTH}?stale", 2),
    "client-many": Case(CLIENT, KEYS, 2, "many"),
    "client-many-stale": Case(CLIENT, f"{KEYS}?stale", 2, "many"),
    "relayed-many": Case(RELAYED, KEYS, 2, "many"),
    "client-traced": Case(CLIENT, HEALTH, 2, "traced"),
    "client-cached": Case(CACHE, f"{HEALTH}?cached", NO_GOAL),
    "client-consistent": Case(CLIENT, f"{KEY}?consistent", NO_GOAL),
    "client-closing": Case(CLIENT, KEY, NO_GOAL, "closing"),
}


def fill(server: Server) -> None:
    """What the cases read."""
    server.put(KEY, b"x" * 64)
    keys = [*(f"tree/{number:03}" for number in range(TREE)), *(f"many/{number}" for number in range(MANY))]
    server.transact([{"KV": {"Verb": "set", "Key": key, "Value": "dmFsdWU="}} for key in keys])
    for number in range(SERVICES):
        row = {
            "Node": f"node{number}",
            "Address": f"10.0.0.{number + 1}",
            "Service": {"ID": f"web{number}", "Service": "web", "Tags": ["v1", "eu"], "Port": 80, "Meta": {"a": "b"}},
            "Checks": [{"Node": f"node{number}", "CheckID": "web", "Name": "up", "Status": "passing",
                        "ServiceID": f"web{number}"}],
        }  # fmt: skip
        server.put("/v1/catalog/register", json.dumps(row).encode())


def compare(name: str, clusters: dict[str, Datacenter], options: argparse.Namespace) -> Rounds:
    """The rounds of one case."""
    case = CASES[name]

    def measure(label: str, seconds: float) -> Load:
        # A short round does not reach all keys, and must not be given the same ones each time.
        script = f"local first = {random.randrange(MANY)}\n{SCRIPTS.get(case.script, '')}"
        return clusters[label].measure(case.way, lambda asked: wrk(asked, case.path, seconds, script=script))

    warm_s = MANY_WARM_S if case.script == "many" else WARM_S
    return alternate(f"http {name}", list(clusters), options, measure, goal=case.goal, warm_s=warm_s)


def main(arguments: list[str]) -> int:
    """Run the cases."""
    options = parser(__doc__, rounds=5, seconds=0.6)
    options.add_argument("cases", nargs="*", metavar="CASE")
    chosen = options.parse_args(arguments)
    if unknown := [case for case in chosen.cases if case not in CASES]:
        options.error(f"no case {', '.join(unknown)}; there are {', '.join(CASES)}")
    need_wrk()
    results = []
    with makes(chosen) as found:
        for alone in (True, False):
            if names := [name for name in chosen.cases or CASES if (CASES[name].way == LEADER) == alone]:
                with fleet(chosen) as agents:
                    clusters = datacenters(agents, found, 1 if alone else 3, client=not alone, fill=fill)
                    results += [compare(name, clusters, chosen) for name in names]
    return conclude(results)
