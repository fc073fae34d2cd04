"""Measure HTTP reads: requests per second, p99 latency and CPU time per request.

    scripts/bench http [CASE...] [--rounds 5] [--seconds 0.6] [--against REV]

The load comes from `wrk -t1 -c32`. On a single server, `kv`, `health`, `nodes`, `leader`, `recurse` and `stale` repeat
one request, while `many` and `many-stale` cycle through 10,000 keys. `mixed` is like `health`, but every tenth request
writes a key. In `churn`, every tenth request is a registration, so responses cannot be reused for long.

The other cases use three servers and a client agent. `follower` and `client` read one key, and `follower-many` and
`client-many` read 10,000. Each has a `-stale` variant (`client-stale` reads a service's health). The client agent is
steered to the leader, except in `relayed-many`, where a follower forwards its requests. `client-traced` sends a bearer
token and a new traceparent with each request. `client-cached`, `client-consistent` and `client-closing` (one connection
per request) exercise the general code path and have no goal. CPU time is the total for all agents. The exit code is 1
if a goal is missed.
"""

from __future__ import annotations

import argparse
import json
import random
from dataclasses import dataclass

from scripts.lib.bench.frame import Load, Server, fleet, makes, need, parser, wrk
from scripts.lib.bench.rounds import NO_GOAL, WARM_S, Rounds, alternate, conclude
from scripts.lib.bench.ways import CACHE, CLIENT, FOLLOWER, LEADER, RELAYED, Datacenter, datacenters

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
    """A request and the agent to send it to. `goal` is the minimum rate, as a multiple of Consul's."""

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
    """Write the data that the cases read."""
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
    """Run all rounds of one case."""
    case = CASES[name]

    def measure(label: str, seconds: float) -> Load:
        # A short round does not reach all keys, so each round must start at a different one.
        script = f"local first = {random.randrange(MANY)}\n{SCRIPTS.get(case.script, '')}"
        return clusters[label].measure(case.way, lambda targets: wrk(targets, case.path, seconds, script=script))

    warm_s = MANY_WARM_S if case.script == "many" else WARM_S
    return alternate(f"http {name}", list(clusters), options, measure, goal=case.goal, warm_s=warm_s)


def main(arguments: list[str]) -> int:
    """Run the cases."""
    options = parser(__doc__, rounds=5, seconds=0.6)
    options.add_argument("cases", nargs="*", metavar="CASE")
    args = options.parse_args(arguments)
    if unknown := [case for case in args.cases if case not in CASES]:
        options.error(f"unknown case {', '.join(unknown)}; choose from: {', '.join(CASES)}")
    need("wrk")
    results = []
    with makes(args) as builds:
        for single_server in (True, False):
            if names := [name for name in args.cases or CASES if (CASES[name].way == LEADER) == single_server]:
                with fleet(args) as agents:
                    clusters = datacenters(
                        agents, builds, 1 if single_server else 3, client=not single_server, fill=fill
                    )
                    results += [compare(name, clusters, args) for name in names]
    return conclude(results)
