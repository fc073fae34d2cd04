"""Steps shared by the mixed-cluster tests: joining, crashing, leaving and voting."""

from __future__ import annotations

import re
import time
from typing import Any

from tests.support.agents import Agent, Program, leader_known, member_status, serf_health
from tests.support.processes import SERVER_PORT
from tests.support.waiting import PATIENCE_S, QuietPeriod, wait_for, wait_for_value

CALM_S = 10.0
SUSPICION = "uspect.*failed|failed.*uspect"
SYNC_S = 5.0
"""The wait before a leave. Consul re-registers itself within 3 s of a new leader, which would undo an earlier leave."""
PATIENT = '-hcl=autopilot { last_contact_threshold = "5s" }'
"""A relaxed autopilot threshold. By default, every 200 ms stall restarts a new server's wait to become a voter."""


def start_servers(start: Any, program: Program, addresses: list[str], prefix: str, *flags: str) -> list[Agent]:
    """Start servers of one implementation that wait for each other to bootstrap."""
    flags = ("-retry-interval=1s", *flags)
    agents = []
    for number, address in enumerate(addresses, 1):
        joins = [f"-retry-join={other}" for other in addresses[:1] if other != address]
        expect = f"-bootstrap-expect={len(addresses)}"
        agents.append(start(program, f"{prefix}{number}", address, "-server", expect, *joins, *flags))
    return agents


def settle(agents: list[Agent]) -> None:
    """Wait until all agents report a leader."""
    names = ", ".join(agent.name for agent in agents)
    wait_for(lambda: all(leader_known(agent) for agent in agents), f"{names} have a leader")


def client_joins(client: Agent, cluster_servers: list[Agent]) -> None:
    """Assert that all servers see the client as a member, and that it is healthy in the catalog."""
    for server in cluster_servers:
        wait_for(lambda s=server: member_status(s, client.name) == "alive", f"{server.name} sees {client.name} alive")
        wait_for(
            lambda s=server: serf_health(s, client.name) == "passing",
            f"{server.name} has a passing serfHealth of {client.name}",
        )
    wait_for(lambda: leader_known(client), f"{client.name} knows the leader")
    wait_for_value(
        lambda: {row["Node"]: row["Address"] for row in client.peek("/v1/catalog/nodes") or ()},
        {a.name: a.address for a in [*cluster_servers, client]},
        f"{client.name} lists the nodes",
    )


def stays_calm(agents: list[Agent]) -> None:
    """Assert that a period passes without suspicions, and that no member fails. A stall restarts the period."""

    def said(pattern: str) -> list[str]:
        return [f"{a.name}: {line}" for a in agents for line in a.log_lines() if re.search(pattern, line)]

    print(f"...  holding for {CALM_S:.0f} s", flush=True)
    quiet_period = QuietPeriod(lambda: len(said(SUSPICION)), CALM_S)
    wait_for(quiet_period.has_lasted, "nobody suspects anybody", detail=lambda: said(SUSPICION))
    assert said("EventMemberFailed") == [], "nobody was taken for failed"


def client_leaves(client: Agent, watchers: list[Agent]) -> None:
    """Make the client leave, and assert that it is shown as left and removed from the catalog."""
    assert client.interrupt() == 0, f"{client.name} leaves with exit code 0"
    for server in watchers:
        wait_for(lambda s=server: member_status(s, client.name) == "left", f"{server.name} sees it left")
        wait_for(
            lambda s=server: (
                client.name not in {row["Node"] for row in s.peek("/v1/catalog/nodes") or [{"Node": client.name}]}
            ),
            f"{server.name} has it out of the catalog",
        )


def check_crashes(start: Any, real: Program, client: Agent, ours: list[Agent]) -> None:
    """Crash and restart the client, crash the leader, then make the client leave."""
    restarted = comes_back(start, real, client, ours[0])
    survivors = leader_change(restarted, ours)
    time.sleep(SYNC_S)
    client_leaves(restarted, survivors)


def comes_back(start: Any, real: Program, client: Agent, server: Agent) -> Agent:
    """Crash the client, wait until it is marked as failed, and restart it."""
    client.kill()
    wait_for(lambda: member_status(server, client.name) == "failed", "its crash is seen as failed")
    wait_for(lambda: serf_health(server, client.name) == "critical", "its serfHealth is critical")
    restarted: Agent = start(real, client.name, client.address, f"-retry-join={server.address}")
    wait_for(lambda: member_status(server, client.name) == "alive", "it comes back")
    wait_for(lambda: serf_health(server, client.name) == "passing", "its serfHealth passes again")
    return restarted


def find_leader(agents: list[Agent]) -> Agent:
    """Return the agent that the first agent reports as the leader."""
    by_address = {f"{agent.address}:{SERVER_PORT}": agent for agent in agents}
    leader: Agent = wait_for(lambda: by_address[leader_known(agents[0])], timeout_s=PATIENCE_S, what="a leader")
    return leader


def leader_change(client: Agent, cluster_servers: list[Agent]) -> list[Agent]:
    """Crash the leader, check that the client keeps working, and return the surviving servers."""
    old = find_leader(cluster_servers)
    old.kill()
    started = time.monotonic()
    wait_for(
        lambda: client.send("/v1/kv/after", b"crash") is True,
        f"{client.name} writes after the leader's crash",
        tolerate=(),
    )
    print(f"...  {time.monotonic() - started:.1f} s after it", flush=True)
    return [agent for agent in cluster_servers if agent is not old]


def raft_ids(agent: Agent) -> dict[str, Any]:
    """Return the rows of the Raft configuration, keyed by node name."""
    document = agent.peek("/v1/operator/raft/configuration") or {"Servers": []}
    return {row["Node"]: row for row in document["Servers"]}


def is_voter(agent: Agent, name: str) -> bool:
    """Return whether `agent` sees `name` as a voter."""
    return bool(raft_ids(agent).get(name, {}).get("Voter"))


def joins_raft(newcomer: Agent, peers: list[Agent]) -> None:
    """Assert that a server of the other implementation becomes a voter and receives the data."""
    observer = peers[0]
    wait_for(lambda: newcomer.name in raft_ids(observer), f"{newcomer.name} is a raft peer")
    wait_for(lambda: is_voter(observer, newcomer.name), f"{newcomer.name} is promoted")
    wait_for(lambda: newcomer.peek("/v1/kv/before?stale"), f"{newcomer.name} has the data")
    wait_for(lambda: leader_known(newcomer), f"{newcomer.name} knows the leader")
    assert newcomer.send("/v1/kv/through", b"forwarded") is True, f"{newcomer.name} passes a write on"
    wait_for(lambda: all(a.peek("/v1/kv/through?stale") for a in [newcomer, *peers]), "all have it")


def assert_survives(left: list[Agent]) -> None:
    """Assert that the two remaining servers elect a leader and both accept writes."""
    for agent in left:
        wait_for(
            lambda a=agent: leader_known(a) and a.send(f"/v1/kv/{a.name}", b"after") is True,
            f"{agent.name} writes after the leader's crash",
            tolerate=(),
        )
    print(f"...  the leader is {leader_known(left[0])}", flush=True)
    wait_for(lambda: all(a.peek(f"/v1/kv/{b.name}?stale") for a in left for b in left), "both have both")


def with_datacenter(path: str, datacenter: str) -> str:
    """Return the path with `?dc=` added."""
    return f"{path}{'&' if '?' in path else '?'}dc={datacenter}"


def alive(agent: Agent) -> set[str]:
    """Return the names of the live members of the WAN pool."""
    return {row["Name"] for row in agent.peek("/v1/agent/members?wan=1") or () if row["Status"] == 1}
