"""Check that memory levels off while names come and go: `scripts/bench soak [--minutes 45] [--rate 3]`.

An enrolled server and client run with their default limits. Each new name gets two tokens, a service with checks, a
node, a session and a key. They are watched, resolved and later removed, so the size of the state stays constant.
The run fails if an agent's private memory grows by 2 % or more in its last third.

Abandoned subscriptions last 20 minutes, and the largest caches hold thousands of names, so a short or slow run fails.
"""

from __future__ import annotations

import socket
import statistics
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass

from dnslib import DNSRecord

from scripts.lib.bench.acl import ask
from scripts.lib.bench.frame import Server, count, parser, private_mib
from scripts.lib.bench.workload import enrolled, secured, wait_for_registration
from tests.support.processes import HTTP_PORT

DNS_PORT = 8600
LIVE_NAMES = 50
SAMPLES_PER_MINUTE = 30
WINDOW_MINUTES = 3
"""The verdict compares medians over this time, because memory rises and falls with each snapshot."""
GROWTH_MAX = 0.02


@dataclass(frozen=True)
class Task:
    """What exists under one name."""

    agent: Server
    name: str
    owner: dict[str, str]
    reader: dict[str, str]
    session: str


def create(agent: Server, name: str) -> Task:
    owner = ask(agent, "PUT /v1/acl/token", {"ServiceIdentities": [{"ServiceName": name}]})
    reader = ask(agent, "PUT /v1/acl/token", {"ServiceIdentities": [{"ServiceName": f"{name}-reader"}]})
    secret = owner["SecretID"]
    checks = [{"TTL": "10m"}, {"TCP": f"{agent.address}:{HTTP_PORT}", "Interval": "10s", "Status": "passing"}]
    ask(agent, "PUT /v1/agent/service/register", {"Name": name, "Tags": [name], "Checks": checks}, secret)
    ask(agent, f"PUT /v1/agent/check/pass/service:{name}:1", token=secret)
    ask(agent, "PUT /v1/catalog/register", {"Node": name, "Address": "192.0.2.1"})
    session = ask(agent, "PUT /v1/session/create", {"Name": name, "TTL": "10m"})["ID"]
    ask(agent, f"PUT /v1/kv/soak/{name}?acquire={session}", "x" * 200)
    return Task(agent, name, owner, reader, session)


def read(task: Task) -> None:
    """Read and briefly watch the name over HTTP, and resolve it over DNS."""
    for blocking in ("", "&index=999999999&wait=10ms"):
        ask(task.agent, f"GET /v1/health/service/{task.name}?passing{blocking}")  # this token outlives its subscription
        ask(task.agent, f"GET /v1/catalog/service/{task.name}?cached{blocking}", token=task.reader["SecretID"])
        ask(task.agent, f"GET /v1/kv/soak/{task.name}?stale{blocking}")
    ask(task.agent, f"GET /v1/health/service/{task.name}?cached", token=task.reader["SecretID"])
    with socket.socket(type=socket.SOCK_DGRAM) as link:
        link.settimeout(10)
        for kind in ("service", "service", "node"):  # only a repeated question is cached
            question = DNSRecord.question(f"{task.name}.{kind}.consul")
            link.sendto(question.pack(), (task.agent.address, DNS_PORT))
            link.recv(4096)


def remove(task: Task) -> None:
    ask(task.agent, f"PUT /v1/session/destroy/{task.session}")
    ask(task.agent, f"DELETE /v1/kv/soak/{task.name}")
    ask(task.agent, "PUT /v1/catalog/deregister", {"Node": task.name})
    ask(task.agent, f"PUT /v1/agent/service/deregister/{task.name}", token=task.owner["SecretID"])
    for token in (task.owner, task.reader):
        ask(task.agent, f"DELETE /v1/acl/token/{token['AccessorID']}")


def churn(agent: Server, role: str, minutes: int, rate: float) -> list[float]:
    """Use `rate` new names a second at one agent. Return the samples of its private memory."""
    tasks = deque[Task]()
    samples: list[float] = []
    name_count = 0
    started_at = time.monotonic()
    while len(samples) < minutes * SAMPLES_PER_MINUTE:
        tasks.append(create(agent, f"{role}-{name_count}"))
        read(tasks[-1])
        if len(tasks) > LIVE_NAMES:
            remove(tasks.popleft())
        name_count += 1
        elapsed_s = time.monotonic() - started_at
        if elapsed_s / 60 * SAMPLES_PER_MINUTE >= len(samples) + 1:
            samples.append(private_mib(agent))
            if len(samples) % SAMPLES_PER_MINUTE == 0:
                mib = statistics.median(samples[-SAMPLES_PER_MINUTE:])
                print(f"minute {elapsed_s / 60:.0f}, {role}: {name_count} names, {mib:.1f} MiB", flush=True)
        time.sleep(max(0.0, name_count / rate - elapsed_s))
    return samples


def is_level(role: str, samples: list[float]) -> bool:
    """Print how an agent's memory changed in the last third of the run, and return whether it leveled off."""
    window = WINDOW_MINUTES * SAMPLES_PER_MINUTE
    first_two_thirds = samples[: len(samples) * 2 // 3]
    before_mib = statistics.median(first_two_thirds[-window:])
    after_mib = statistics.median(samples[-window:])
    growth = after_mib / before_mib - 1
    print(f"{role}: from {before_mib:.1f} to {after_mib:.1f} MiB in the last third ({growth:+.1%})")
    return growth < GROWTH_MAX


def main(arguments: list[str]) -> int:
    """Run the benchmark and return the exit code."""
    arg_parser = parser(__doc__, rounds=1, seconds=0)
    arg_parser.set_defaults(no_consul=True)
    arg_parser.add_argument("--minutes", type=count, default=45, help="duration (45)")
    arg_parser.add_argument("--rate", type=count, default=3, help="new names a second at each agent (3)")
    args = arg_parser.parse_args(arguments)
    with ThreadPoolExecutor(2) as threads, secured(args) as (builds, folder, fleet):
        (server,), client = enrolled(fleet, folder, builds[0], server_count=1)
        wait_for_registration(client)
        runs = {
            role: threads.submit(churn, agent, role, args.minutes, args.rate)
            for role, agent in (("server", server), ("client", client))
        }
        for run in as_completed(runs.values()):
            run.result()  # an error stops the agents, and with them the other thread
    verdicts = [is_level(role, run.result()) for role, run in runs.items()]
    return int(not all(verdicts))
