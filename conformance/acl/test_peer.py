"""ACLs with default deny beside a real Consul: as each other's client agent, in one quorum, as command line."""

from __future__ import annotations

from typing import Any

import pytest

from conformance.acl import commands as acl_commands
from conformance.acl.calls import LISTS, manage, ready, request_status
from pyconsul_agent.cli.dns_probe import probe_dns
from tests.support.acl import DEFAULT_DENY
from tests.support.agents import Agent, Program, Start, leader_known
from tests.support.issuer import Issuer
from tests.support.processes import DNS_PORT, OURS, SERVER_PORT
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("presented_version")]


WAIT_S = 90.0
FLAGS = (
    '-hcl=acl { token_ttl = "200ms" policy_ttl = "200ms" role_ttl = "200ms" }',
    "-hcl=autopilot { cleanup_dead_servers = false }",
    "-retry-interval=1s",
)
QUICK_ELECTION = "-hcl=performance { raft_multiplier = 1 }"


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


def check_client(server: Agent, client: Agent) -> None:
    """What the client forwards, what it decides itself, and what it does with tokens of its own."""
    ready(server, client)
    secret = team(client, "web")["SecretID"]
    for description, token, request, expected in (
        ("its keys", secret, ("PUT", "kv/web/a"), 200),
        ("other keys", secret, ("PUT", "kv/db/a"), 403),
        ("the agent, by the role's policy", secret, ("GET", "agent/self"), 200),
        ("its service", secret, ("PUT", "agent/service/register", {"Name": "web"}), 200),
        ("another service", secret, ("PUT", "agent/service/register", {"Name": "db"}), 403),
        ("keys without a token", "", ("GET", "kv/web/a"), 403),
        ("the agent without a token", "", ("GET", "agent/self"), 403),
        ("an unknown token", "unknown", ("GET", "agent/services"), 403),
    ):
        assert request_status(client, token, *request) == expected, f"{description}: {expected}"
    wait_for(lambda: manage(server, "GET", "catalog/service/web"), "the service reaches the catalog")
    assert client.peek("/v1/catalog/service/web") == [], "it is hidden without a token"
    question = client.address, DNS_PORT, "web.service.consul"
    wait_for(lambda: probe_dns(*question) == "NXDOMAIN", "and from DNS")
    manage(client, "PUT", "agent/token/default", {"Token": secret})
    wait_for(lambda: not probe_dns(*question), "DNS has it with a default token")
    assert request_status(client, secret, "POST", "acl/logout") == 200, "logout"
    assert request_status(client, secret, "GET", "kv/web/a") == 403, "the server refuses the token at once"
    wait_for(lambda: request_status(client, secret, "GET", "agent/self") == 403, "the client after its TTL")


def start_single_servers(start: Start, net: str, real: Program) -> tuple[Agent, Agent]:
    """Start a pyconsul server and a Consul server, each in a cluster of its own."""
    flags = ("-server", "-bootstrap", QUICK_ELECTION, DEFAULT_DENY, *FLAGS)
    return start(OURS, "our-server", f"{net}.1", *flags), start(real, "real-server", f"{net}.2", *flags)


def test_consul_and_pyconsul_work_as_clients_of_each_other(start: Start, net: str, real: Program) -> None:
    """A server of each make with a client agent of the other; then the legacy commands, if this Consul has them."""
    our_server, real_server = start_single_servers(start, net, real)
    for number, program, name, server in ((3, real, "real-client", our_server), (4, OURS, "our-client", real_server)):
        print(f"...  {name} at {server.name}", flush=True)
        ready(server)
        client = start(program, name, f"{net}.{number}", f"-retry-join={server.address}", DEFAULT_DENY, *FLAGS)
        check_client(server, client)
    if manage(real_server, "GET", "agent/self")["Config"]["Version"].startswith(("1.8.", "1.10.")):
        acl_commands.compare(acl_commands.LEGACY_LINES, real, our_server=our_server, real_server=real_server)


@pytest.mark.long
def test_acl_commands_match_consul_on_each_others_servers(start: Start, net: str, real_116: Program) -> None:
    our_server, real_server = start_single_servers(start, net, real_116)
    ready(our_server, real_server)
    acl_commands.compare(acl_commands.LINES, real_116, our_server=our_server, real_server=real_server)


def local_acl_rows(server: Agent) -> set[tuple[object, ...]]:
    """What identifies each ACL object in a server's own copy of the state."""
    fields = ("AccessorID", "ID", "Name", "Hash", "ExpirationTime", "CreateIndex", "ModifyIndex")
    return {(kind, *map(row.get, fields)) for kind in LISTS for row in manage(server, "GET", f"acl/{kind}?stale")}


def agree(servers: list[Agent], secret: str, name: str) -> None:
    """All hold the same objects, and each judges the token by its own copy."""
    wait_for(
        lambda: len({frozenset(local_acl_rows(s)) for s in servers}) == 1,  # one reading each: a follower may catch up
        timeout_s=WAIT_S,
        every_s=0.2,
        what="equal ACL tables",
    )
    for server in servers:
        statuses = [request_status(server, secret, "GET", f"kv/{prefix}/none?stale") for prefix in (name, "other")]
        assert statuses == [404, 403], f"{server.name} has the same objects and enforces those of {name}"


@pytest.mark.gate
def test_consul_and_pyconsul_each_lead_mixed_quorum(start: Start, net: str, real: Program) -> None:
    """One real server and two of ours; each make leads once, and the other gets what it writes."""
    flags = ("-server", f"-retry-join={net}.11", DEFAULT_DENY, *FLAGS)
    # Only one is told how many to expect, so only that one can stand first.
    real_server = start(real, "real", f"{net}.11", "-bootstrap-expect=3", *flags)
    our_servers = [start(OURS, f"ours{number}", f"{net}.1{number}", *flags) for number in (2, 3)]
    ready(real_server, *our_servers)
    assert leader_known(our_servers[0]) == f"{real_server.address}:{SERVER_PORT}", "the real server leads"
    first = team(our_servers[0], "first")
    agree([real_server, *our_servers], first["SecretID"], "first")
    real_server.kill()
    wait_for(lambda: manage(our_servers[0], "PUT", "kv/led"), timeout_s=WAIT_S, what="one of ours leads")
    second = team(our_servers[0], "second")
    manage(our_servers[0], "DELETE", f"acl/token/{first['AccessorID']}")
    real_server.start(f"-retry-join={our_servers[0].address}")
    ready(real_server)
    agree([real_server, *our_servers], second["SecretID"], "second")
    assert request_status(real_server, first["SecretID"], "GET", "kv/first/a?stale") == 403, (
        "a deleted token is gone there"
    )
    agree([real_server, *our_servers], team(real_server, "forwarded")["SecretID"], "forwarded")
