"""Runs a Consul client with default settings against pyconsul servers for a configurable time.

An equivalent cluster with Consul servers is the reference. Each round compares all HTTP and DNS responses, and
exercises a service's lifecycle and cached and blocking health reads. At the end, the logged warnings are compared, and
the client and one server are crashed.
"""

from __future__ import annotations

import itertools
import re
import threading
import time
from contextlib import ExitStack
from functools import partial
from typing import Any

from conformance import service_life
from conformance.mixed import api as mixed_api
from conformance.mixed import dns as mixed_dns
from conformance.mixed import steps
from conformance.mixed.api import CLIENT, Client
from conformance.mixed.steps import is_voter, raft_ids
from scripts.lib.host.speed import SLOWNESS
from tests.support.agents import Agent, Program, cluster, serf_health
from tests.support.processes import OURS
from tests.support.waiting import holds_within, wait_for

NO_CONNECT = "-hcl=connect { enabled = false }"
REST_S = 30.0
"""The pause between rounds, which leaves CPU time for other tests."""
PROBLEMS_SHOWN = 5
AT_STALE = re.compile(rf"^step \d+ \([^)]*{mixed_api.STALE.pattern}")
"""Matches stale reads, for which both pyconsul and Consul servers may return slightly old data."""
FLAP = re.compile(r"EventMemberFailed|[Mm]arking \S+ as failed|marking as failed")
BUSY = (
    r"memberlist: (?:Refuting|Suspect|Was able to connect|Failed fallback (?:TCP )?ping)|"
    r"Error getting server health from server: .*context deadline exceeded"
)
"""Log lines caused by a busy machine: refuted suspicions, and a server that did not report its health within 2 s."""
BUSY_LINES, BUSY_A_SECOND = 10, 0.2
"""How many BUSY lines an agent may log: a fixed allowance, plus a rate per second.

Incompatible pings would cause one suspicion per second, or one every three seconds on an agent that has two peers of
its own implementation.
"""
LOUD = re.compile(r"\[(?:WARN|ERROR?)\]")
BY_ITSELF = "Coordinate.Update|Catalog.NodeServiceList|Status.Ping"
"""RPC methods that a client calls in the background. Their failures are not tolerated in its log."""
CLIENT_MAY_SAY = re.compile(
    rf"RPC failed to server: method=(?!{BY_ITSELF})|Request error|Connect must be enabled|errors? occurred:$|"
    rf"No servers available|No known Consul servers|agent: Check |{BUSY}"
)
"""The warnings that the client is allowed to log.

These are rejected HTTP requests whose responses were compared, definitions that 1.10 validates more strictly than the
client's version, startup errors before it knows a server, and checks for missing services.
"""
SERVERS_MAY_SAY = re.compile(
    rf"bootstrap = true: do not enable|server\.serf\.\w+: |server\.snapshot: |"
    rf"starting election: last-leader=$|Election timeout reached|a snapshot is being restored|{BUSY}"
)
"""The warnings that servers may log: the first election, failed joins and snapshots that a scenario restores."""


def busy(real: Program, minutes: float, net: str) -> None:
    """Run rounds until `minutes` have passed. At least one round is run."""
    with ExitStack() as stack:
        start = stack.enter_context(cluster())
        ours = stand(start, OURS, real, net, 2)
        theirs = stand(stack.enter_context(cluster()), real, real, net, 6)
        started_at = time.monotonic()
        end = started_at + minutes * 60
        for turn in itertools.count(1):
            run_round(turn, ours, theirs)
            left = end - time.monotonic()
            if left <= 0:
                break
            time.sleep(min(left, REST_S))
        assert_calm(ours, theirs, time.monotonic() - started_at)
        assert serf_health(ours.servers[1], CLIENT) == "passing", "its serfHealth passes"
        steps.check_crashes(start, real, ours.agent, list(ours.servers))


def stand(start: Any, program: Program, real: Program, net: str, first: int) -> Client:
    """Start a leader, join two more servers to it one by one, and add a Consul client."""
    servers: list[Agent] = [
        start(program, "server1", f"{net}.{first}", "-server", "-bootstrap", steps.PATIENT, NO_CONNECT)
    ]
    steps.settle(servers)
    for number in (1, 2):
        join = (f"-retry-join={net}.{first}", "-retry-interval=1s", NO_CONNECT)
        servers.append(start(program, f"server{number + 1}", f"{net}.{first + number}", "-server", *join))
        wait_for(lambda n=number: len(raft_ids(servers[0])) == n + 1, f"server{number + 1} is a peer")
    client = start(real, CLIENT, f"{net}.{first + 3}", f"-retry-join={net}.{first}", NO_CONNECT)
    steps.client_joins(client, servers)
    for server in servers:
        wait_for(partial(is_voter, servers[0], server.name), f"{server.name} votes")
    wait_for(lambda: len(client.peek("/v1/status/peers") or ()) == len(servers), f"{CLIENT} knows all peers")
    return Client(client, servers)


def run_round(turn: int, ours: Client, theirs: Client) -> None:
    """Exercise the whole API once on both clusters."""
    for name in mixed_api.names():
        count, problems = mixed_api.compare_scenario(name, ours, theirs, turn)
        if problems and all(AT_STALE.search(problem) for problem in problems):
            print(f"...  {name} again, a server was behind\n", end="", flush=True)
            for side in (ours, theirs):
                mixed_api.clear(side.agent)
            count, problems = mixed_api.compare_scenario(name, ours, theirs, turn)
        detail = "\n    ".join(["", *problems[:PROBLEMS_SHOWN]])
        assert count and not problems, (f"turn {turn}: {name}, {count} answers as of real servers", detail)
        for side in (ours, theirs):
            mixed_api.clear(side.agent)
    compare_dns(turn, ours, theirs)
    service_life.check_all(ours.agent, ours.servers[turn % len(ours.servers)])
    theirs.agent.send("/v1/event/fire/deploy", b"v2")  # keep both sides' event lists the same
    check_health_watches(ours.agent, ours.servers[0])


def compare_dns(turn: int, ours: Client, theirs: Client) -> None:
    """Compare every DNS query over UDP and TCP."""
    for side in (ours, theirs):
        mixed_dns.fill(side.agent)
    different: list[str] = []
    questions = mixed_dns.list_questions()
    for question in questions:
        # A stale read may come from a server that has not caught up yet.
        timeout_s = 0 if len(different) > PROBLEMS_SHOWN else 30
        if not holds_within(lambda q=question: not differ(q, ours, theirs), timeout_s):
            different.append(f"{question}: {differ(question, ours, theirs)}")
    detail = "\n    ".join(["", *different[:PROBLEMS_SHOWN]])
    assert not different, (f"turn {turn}: DNS, {len(questions)} answers as of real servers", detail)
    for side in (ours, theirs):
        mixed_api.clear(side.agent)


def differ(question: tuple[str, str, bool], ours: Client, theirs: Client) -> str:
    """Describe how the two clusters' answers to a query differ. The result is empty if they match."""
    views = []
    for side in (ours, theirs):
        try:
            views.append(mixed_dns.view(side.agent, question, side.servers))
        except OSError as error:
            return f"{side.agent.address}: {error}"
    return "" if views[0] == views[1] else f"{views[0]} instead of {views[1]}"


def check_health_watches(client: Agent, server: Agent) -> None:
    """Check cached and blocking health reads, which newer clients serve from subscriptions."""
    body = {"Node": "far", "Address": "10.0.0.9", "Service": {"ID": "w", "Service": "watched", "Port": 80}}
    server.send("/v1/catalog/register", body)
    first = wait_for(lambda: client.request("GET", "/v1/health/service/watched?cached").body, tolerate=())
    assert len(first) == 1, "a cached answer"
    index = client.request("GET", "/v1/health/service/watched?index=1").index
    timer = threading.Timer(1.0, server.send, ("/v1/catalog/deregister", {"Node": "far", "ServiceID": "w"}))
    timer.start()
    started_at = time.monotonic()
    response = client.request("GET", f"/v1/health/service/watched?index={index}&wait=60s")
    timer.join()
    assert (response.status, response.body, time.monotonic() - started_at < 8 * SLOWNESS) == (200, [], True), (
        "a blocking answer"
    )
    server.send("/v1/catalog/deregister", {"Node": "far"})


# --- logs -----------------------------------------------------------------------------------------------------


def assert_calm(ours: Client, theirs: Client, seconds: float) -> None:
    """Assert that no member was marked as failed, and that no warning appears only with pyconsul servers."""
    agents = [*ours.servers, ours.agent]
    flaps = [f"{agent.name}: {line}" for agent in agents for line in agent.log_lines() if FLAP.search(line)]
    assert flaps[:PROBLEMS_SHOWN] == [], "no membership flapped"
    for agent in agents:
        suspicions = [line for line in agent.log_lines() if LOUD.search(line) and re.search(BUSY, line)]
        is_rare = len(suspicions) <= BUSY_LINES + BUSY_A_SECOND * seconds
        assert is_rare, (
            f"{agent.name} doubts others seldom",
            f"{len(suspicions)} times: {suspicions[-PROBLEMS_SHOWN:]}",
        )
    fine = group_warnings(theirs.agent)
    new = [
        line
        for shape, line in group_warnings(ours.agent).items()
        if shape not in fine and not CLIENT_MAY_SAY.search(line)
    ]
    assert new[:PROBLEMS_SHOWN] == [], "the client logs no error that it does not log with real servers"
    for server in ours.servers:
        unexpected = [line for line in group_warnings(server).values() if not SERVERS_MAY_SAY.search(line)]
        assert unexpected[:PROBLEMS_SHOWN] == [], f"{server.name} logs no errors"


def group_warnings(agent: Agent) -> dict[str, str]:
    """Group a log's warnings and errors, ignoring numbers and IDs, and return the first line of each group."""
    first_lines: dict[str, str] = {}
    for line in agent.log_lines():
        if LOUD.search(line):
            text = line.partition("[")[2].replace(mixed_api.HOP, "")
            shape = re.sub(r"[0-9a-f]{8}-[0-9a-f-]{27}|\d+(?:\.\d+)*(?:[mµn]?s)?|server\d", "*", text)
            first_lines.setdefault(shape, line)
    return first_lines
