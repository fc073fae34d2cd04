"""ACLs with default deny beside a real Consul 1.8.7: as each other's client agent, in one quorum, as command line.

Run as `python -m conformance.acl.peer [SCENARIO...]`. Closes with 'N passed, N failed'.
"""

from __future__ import annotations

import sys
from typing import Any

from conformance.acl import commands as acl_commands
from conformance.agents import Agent, Checks, cluster, leader_known
from conformance.scenarios import run_scenarios
from pyconsul_agent.cli.dns_question import trouble_with
from tests.support.acl import DEFAULT_DENY, MANAGEMENT
from tests.support.addresses import claimed_net
from tests.support.issuer import Issuer
from tests.support.processes import DNS_PORT, OURS, SERVER_PORT
from tests.support.waiting import wait_for

Program = tuple[str, ...]

NET = "127.18.2"
WAIT_S = 90.0
FLAGS = (
    '-hcl=acl { token_ttl = "200ms" policy_ttl = "200ms" role_ttl = "200ms" }',
    "-hcl=autopilot { cleanup_dead_servers = false }",
    "-retry-interval=1s",
)
QUICK_ELECTION = "-hcl=performance { raft_multiplier = 1 }"
LISTS = ("tokens", "policies", "roles", "auth-methods", "binding-rules")


def manage(agent: Agent, method: str, path: str, body: object = b"") -> Any:
    """The answer to a request with the management token. Raises ValueError unless it succeeds."""
    answer = agent.request(method, f"/v1/{path}", body, **{"X-Consul-Token": MANAGEMENT})
    if answer.status != 200:
        raise ValueError(f"{agent.name}: {method} {path}: {answer.status} {answer.body}")
    return answer.body


def status(agent: Agent, secret: str, method: str, path: str, body: object = b"") -> int:
    """Of a request with this token."""
    return agent.request(method, f"/v1/{path}", body, **{"X-Consul-Token": secret}).status


def ready(*agents: Agent) -> None:
    """Wait until each serves ACLs; a real agent begins in legacy mode."""

    def serves(agent: Agent) -> bool:
        mode = manage(agent, "GET", "agent/self")["Stats"]["consul"]["acl"]
        return mode == "enabled" and len(manage(agent, "GET", "acl/tokens")) > 1

    for agent in agents:
        wait_for(lambda agent=agent: serves(agent), timeout_s=WAIT_S, every_s=0.2, what=agent.name)


def team(agent: Agent, name: str) -> dict[str, Any]:
    """The token of a login that may write the keys and the service of this name, by a role and its policy."""
    issuer = Issuer()
    manage(
        agent,
        "PUT",
        "acl/policy",
        {"Name": name, "Rules": f'key_prefix "{name}/" {{ policy = "write" }} agent_prefix "" {{ policy = "read" }}'},
    )
    manage(
        agent,
        "PUT",
        "acl/role",
        {"Name": name, "Policies": [{"Name": name}], "ServiceIdentities": [{"ServiceName": name}]},
    )
    manage(agent, "PUT", "acl/auth-method", {"Name": name, "Type": "jwt", "MaxTokenTTL": "1h", "Config": issuer.config})
    manage(agent, "PUT", "acl/binding-rule", {"AuthMethod": name, "BindType": "role", "BindName": "${value.user}"})
    answer = agent.request("POST", "/v1/acl/login", {"AuthMethod": name, "BearerToken": issuer.jwt(name)})
    assert answer.status == 200, answer.body
    return dict(answer.body)


def client_at(checks: Checks, server: Agent, client: Agent) -> None:
    """What the client forwards, what it decides itself, and what it does with tokens of its own."""
    ready(server, client)
    secret = team(client, "web")["SecretID"]
    for what, token, request, wanted in (
        ("its keys", secret, ("PUT", "kv/web/a"), 200),
        ("other keys", secret, ("PUT", "kv/db/a"), 403),
        ("the agent, by the role's policy", secret, ("GET", "agent/self"), 200),
        ("its service", secret, ("PUT", "agent/service/register", {"Name": "web"}), 200),
        ("another service", secret, ("PUT", "agent/service/register", {"Name": "db"}), 403),
        ("keys without a token", "", ("GET", "kv/web/a"), 403),
        ("the agent without a token", "", ("GET", "agent/self"), 403),
        ("an unknown token", "unknown", ("GET", "agent/services"), 403),
    ):
        checks.equal(f"{what}: {wanted}", status(client, token, *request), wanted)
    checks.until("the service reaches the catalog", lambda: manage(server, "GET", "catalog/service/web"), WAIT_S)
    checks.equal("it is hidden without a token", client.get("/v1/catalog/service/web"), [])
    question = client.address, DNS_PORT, "web.service.consul"
    checks.until("and from DNS", lambda: trouble_with(*question) == "NXDOMAIN", WAIT_S)
    manage(client, "PUT", "agent/token/default", {"Token": secret})
    checks.until("DNS has it with a default token", lambda: not trouble_with(*question), WAIT_S)
    checks.equal("logout", status(client, secret, "POST", "acl/logout"), 200)
    checks.equal("the server refuses the token at once", status(client, secret, "GET", "kv/web/a"), 403)
    checks.until("the client after its TTL", lambda: status(client, secret, "GET", "agent/self") == 403, WAIT_S)


def clients(checks: Checks, real: Program) -> None:
    """A server of each make with a client agent of the other; then each server gets the other make's commands."""
    with claimed_net(NET) as net, cluster(checks) as start:
        alone = ("-server", "-bootstrap", QUICK_ELECTION, DEFAULT_DENY, *FLAGS)
        ours, theirs = start(OURS, "our-server", f"{net}.1", *alone), start(real, "real-server", f"{net}.2", *alone)
        for number, program, name, server in ((3, real, "real-client", ours), (4, OURS, "our-client", theirs)):
            print(f"...  {name} at {server.name}", flush=True)
            ready(server)
            client = start(program, name, f"{net}.{number}", f"-retry-join={server.address}", DEFAULT_DENY, *FLAGS)
            client_at(checks, server, client)
        acl_commands.compare(checks, real, our_server=ours, real_server=theirs)


def rows_at(server: Agent) -> set[tuple[object, ...]]:
    """What identifies each ACL object in a server's own copy of the state."""
    fields = ("AccessorID", "ID", "Name", "Hash", "ExpirationTime", "CreateIndex", "ModifyIndex")
    return {(kind, *map(row.get, fields)) for kind in LISTS for row in manage(server, "GET", f"acl/{kind}?stale")}


def agree(checks: Checks, servers: list[Agent], secret: str, name: str) -> None:
    """All hold the same objects, and each judges the token by its own copy."""
    wait_for(
        lambda: all(rows_at(s) == rows_at(servers[0]) for s in servers[1:]),
        timeout_s=WAIT_S,
        every_s=0.2,
        what="equal ACL tables",
    )
    for server in servers:
        found = [status(server, secret, "GET", f"kv/{prefix}/none?stale") for prefix in (name, "other")]
        checks.equal(f"{server.name} has the same objects and enforces those of {name}", found, [404, 403])


def quorum(checks: Checks, real: Program) -> None:
    """One real server and two of ours; each make leads once, and the other gets what it writes."""
    with claimed_net(NET) as net, cluster(checks) as start:
        flags = ("-server", f"-retry-join={net}.11", DEFAULT_DENY, *FLAGS)
        # Only one is told how many to expect, so only that one can stand first.
        theirs = start(real, "real", f"{net}.11", "-bootstrap-expect=3", *flags)
        ours = [start(OURS, f"ours{number}", f"{net}.1{number}", *flags) for number in (2, 3)]
        ready(theirs, *ours)
        checks.equal("the real server leads", leader_known(ours[0]), f"{theirs.address}:{SERVER_PORT}")
        first = team(ours[0], "first")
        agree(checks, [theirs, *ours], first["SecretID"], "first")
        theirs.kill()
        wait_for(lambda: manage(ours[0], "PUT", "kv/led"), timeout_s=WAIT_S, what="one of ours leads")
        second = team(ours[0], "second")
        manage(ours[0], "DELETE", f"acl/token/{first['AccessorID']}")
        theirs.start(f"-retry-join={ours[0].address}")
        ready(theirs)
        agree(checks, [theirs, *ours], second["SecretID"], "second")
        checks.equal("a deleted token is gone there", status(theirs, first["SecretID"], "GET", "kv/first/a?stale"), 403)
        agree(checks, [theirs, *ours], team(theirs, "forwarded")["SecretID"], "forwarded")


if __name__ == "__main__":
    sys.exit(run_scenarios("acl_peer", {"clients": clients, "quorum": quorum}, sys.argv[1:]))
