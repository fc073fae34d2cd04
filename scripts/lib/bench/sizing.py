"""Measure what a cluster of a given size needs: `scripts/bench sizing [OPTIONS] [SCALE...]`.

The clusters are those of `scripts/bench workload`, and run one after the other. Each unit of scale adds 30 nodes,
100 services with five checked instances, 20,000 keys of 200 to 800 random bytes, 500 tokens and 200 locks. During the
deployment, each service has three watchers at the client agent, and two more watch all checks and all service names.

Memory and disk are those of the largest server. Restarts and restores are the median of the rounds.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import json
import random
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median
from typing import Any

from scripts.lib.bench.acl import ask
from scripts.lib.bench.frame import Meter, Server, count, parser, peak_private_mib, private_mib, until
from scripts.lib.bench.rounds import table
from scripts.lib.bench.varied import watch
from scripts.lib.bench.ways import Datacenter
from scripts.lib.bench.workload import RULES, by_hand, secured, wait_for_registration

NODES, SERVICES, KEYS, TOKENS, LOCKS = 30, 100, 20_000, 500, 200
INSTANCES = 5
KEYS_PER_BATCH = 1000
DEPLOYED_INSTANCES = 15
STEP_S = 0.15
"""The pause after each step of a deployment, in which the watchers return."""
WRITERS = 16
TIMEOUT_S = 120.0
SETTLED_CPU_SHARE = 0.25


def ask_all(agent: Server, line: str, bodies: Iterable[object]) -> list[Any]:
    with ThreadPoolExecutor(WRITERS) as threads:
        return list(threads.map(lambda body: ask(agent, line, body), bodies))


def task_token(service: str) -> dict[str, object]:
    return {"Policies": [{"Name": "tasks"}], "ServiceIdentities": [{"ServiceName": service}], "Local": True}


def disk_mib(server: Server) -> float:
    files = (server.log_path.parent / server.name).rglob("*")
    return sum(file.stat().st_blocks * 512 for file in files) / 2**20


def has_applied(server: Server, index: int) -> bool:
    status, body = server.tried("GET", "/v1/agent/self")
    if status != 200:
        return False
    raft = json.loads(body)["Stats"]["raft"]
    return int(raft["applied_index"]) >= index and raft["fsm_pending"] == "0"


class SizedSite(Datacenter):
    """One implementation's cluster, filled to a given scale."""

    def __init__(self, servers: list[Server], client: Server, scale: int) -> None:
        super().__init__(servers, client)
        self._scale = scale
        self._services = [f"s{number}" for number in range(SERVICES * scale)]
        self._random = random.Random(scale)
        wait_for_registration(client)
        leader = self.leader()
        ask(leader, "PUT /v1/acl/policy", {"Name": "tasks", "Rules": RULES})
        self._write_keys(leader)
        ask_all(leader, "PUT /v1/catalog/register", map(self._instance, range(SERVICES * scale * INSTANCES)))
        self._tokens = ask_all(leader, "PUT /v1/acl/token", map(task_token, self._services * (TOKENS // SERVICES)))
        self._acquire_locks(leader)
        self.wait_for_servers()

    def _write_keys(self, leader: Server) -> None:
        for _ in range(KEYS * self._scale // KEYS_PER_BATCH):
            leader.transact([self._random_key() for _ in range(KEYS_PER_BATCH)])
        leader.transact([{"KV": {"Verb": "set", "Key": f"app/{service}"}} for service in self._services])

    def _random_key(self) -> object:
        key = f"vault/logical/{self._random.randbytes(32).hex()}"
        value = self._random.randbytes(self._random.randint(200, 800))
        return {"KV": {"Verb": "set", "Key": key, "Value": base64.b64encode(value).decode()}}

    def _instance(self, number: int) -> dict[str, Any]:
        service = self._services[number // INSTANCES]
        service_id = f"{service}-{number}"
        node = number % (NODES * self._scale)
        tags = ["prod", "router.enable=true", f"router.host={service}.example"]
        return {
            "Node": f"m{node}",
            "Address": f"127.2.{node // 200}.{node % 200 + 1}",
            "Service": {"ID": service_id, "Service": service, "Port": 8000, "Tags": tags},
            "Check": {"Name": service_id, "ServiceID": service_id, "Status": "passing", "Output": "200 OK"},
        }

    def _acquire_locks(self, leader: Server) -> None:
        definition = {"Node": "m0", "NodeChecks": [], "Checks": [], "TTL": "24h"}
        sessions = ask_all(leader, "PUT /v1/session/create", [definition] * LOCKS * self._scale)
        locks = [
            {"Verb": "lock", "Key": f"app/locks/{session['ID']}", "Session": session["ID"]} for session in sessions
        ]
        leader.transact([{"KV": lock} for lock in locks])

    def wait_for_servers(self) -> None:
        """Wait until every server has applied a new write."""
        leader = self.leader()
        leader.put("/v1/kv/app/marker", self._random.randbytes(8))
        index = ask(leader, "GET /v1/kv/app/marker")[0]["ModifyIndex"]
        for server in self.servers:
            until(partial(has_applied, server, index), TIMEOUT_S, f"{server.name} did not catch up")

    def settle(self) -> None:
        """Wait for a second in which the agents are nearly idle."""

        def is_idle() -> bool:
            meter = Meter(self.agents)
            time.sleep(1)
            return meter.read()[0] < SETTLED_CPU_SHARE

        until(is_idle, TIMEOUT_S, "the agents stay busy")

    def restart_s(self) -> float:
        """Kill a follower, and return the time from its start until it has caught up."""
        leader = self.leader()
        follower = next(server for server in reversed(self.servers) if server is not leader)
        follower.kill()
        started_at = time.monotonic()
        follower.start()
        self.wait_for_servers()
        return time.monotonic() - started_at

    def restore_s(self) -> float:
        """Restore a new snapshot, and return the time until every server has its state."""
        leader = self.leader()
        archive = leader.call("GET", "/v1/snapshot", timeout_s=TIMEOUT_S).body
        started_at = time.monotonic()
        response = leader.call("PUT", "/v1/snapshot", archive, timeout_s=TIMEOUT_S)
        if response.status != 200:
            raise RuntimeError(f"{leader.name} refused its snapshot: {response.body[:300]!r}")
        self.wait_for_servers()
        return time.monotonic() - started_at

    async def deployment(self) -> dict[str, float]:
        """Connect the watchers, and measure a deployment and the agents' memory."""
        secrets = [token["SecretID"] for token in self._tokens[DEPLOYED_INSTANCES:]]
        monitor = secrets.pop()
        queries = [("/v1/health/state/any", monitor), ("/v1/catalog/services", monitor)]
        for service, secret in zip(self._services, secrets, strict=False):
            health = f"/v1/health/service/{service}"
            queries += [(health, monitor), (health, secret), (f"/v1/kv/app/{service}", secret)]
        async with asyncio.TaskGroup() as group:
            watchers = []
            for query in queries:
                watchers.append(group.create_task(watch(self.client, *query)))
                await asyncio.sleep(0.002)  # otherwise the connections overflow the listen queue
            figures = {
                "replacing an instance, ms of processor time": await asyncio.to_thread(self._deploy_ms),
                "server with the watchers, MiB": max(map(private_mib, self.servers)),
                "client with the watchers, MiB": private_mib(self.client),
            }
            for watcher in watchers:
                watcher.cancel()
        return figures

    def _deploy_ms(self) -> float:
        """Replace instances and their tokens. Return the processor time for each, less the cost of idling as long."""
        self.settle()
        busy = Meter(self.agents)
        started_at = time.monotonic()
        for number in range(DEPLOYED_INSTANCES):
            self._replace_instance(number)
        self.settle()
        busy_s = busy.read()[0]
        idle = Meter(self.agents)
        time.sleep(time.monotonic() - started_at)
        return (busy_s - idle.read()[0]) * 1000 / DEPLOYED_INSTANCES

    def _replace_instance(self, number: int) -> None:
        old = self._instance(number)
        service = old["Service"]["Service"]
        for line, body in (
            ("PUT /v1/acl/token", task_token(service)),
            ("PUT /v1/agent/service/register", {"ID": f"new{number}", "Name": service, "Check": {"TTL": "1h"}}),
            (f"PUT /v1/agent/check/pass/service:new{number}", None),
            ("PUT /v1/catalog/deregister", {"Node": old["Node"], "ServiceID": old["Service"]["ID"]}),
            (f"DELETE /v1/acl/token/{self._tokens[number]['AccessorID']}", None),
        ):
            ask(self.client, line, body)
            time.sleep(STEP_S)


def measure(site: SizedSite, rounds: int) -> dict[str, float]:
    site.settle()
    figures = {"server, MiB": max(map(private_mib, site.servers)), "disk, MiB": max(map(disk_mib, site.servers))}
    figures |= asyncio.run(site.deployment())
    site.settle()
    figures["restart, s"] = median(site.restart_s() for _ in range(rounds))
    figures["restore, s"] = median(site.restore_s() for _ in range(rounds))
    figures["server at its peak, MiB"] = max(map(peak_private_mib, site.servers))
    return figures


def main(arguments: list[str]) -> int:
    """Measure each implementation at each scale, and print one table."""
    options = parser(__doc__, rounds=1, seconds=0)
    options.add_argument("scales", nargs="*", type=count, default=[1, 10], metavar="SCALE", help="(1 10)")
    args = options.parse_args(arguments)
    rows: dict[str, dict[str, str]] = {}
    with secured(args) as (builds, folder, fleet):
        for scale, make in itertools.product(args.scales, builds):
            column = f"{make.label}, scale {scale}"
            site = SizedSite(*by_hand(fleet, folder, make), scale)
            for figure, value in measure(site, args.rounds).items():
                print(f"{column}: {figure}: {value:.1f}", flush=True)
                rows.setdefault(figure, {"cost": figure})[column] = f"{value:.1f}"
            fleet.close()
    print(f"\n{table(list(rows.values()))}")
    return 0
