"""Consul's Go client: the program in go/ drives a cluster with default deny and encrypted gossip."""

from __future__ import annotations

import base64
import json

from conformance.acl.calls import manage, ready
from conformance.clients.installs import go_program
from conformance.clients.libraries import count_reports
from conformance.clients.scenario import Scenario
from tests.support.acl import DEFAULT_DENY, MANAGEMENT
from tests.support.agents import Agent, cluster, leader_known
from tests.support.issuer import Issuer
from tests.support.processes import HTTP_PORT
from tests.support.waiting import wait_for

FLAGS = (DEFAULT_DENY, f"-encrypt={base64.b64encode(bytes(range(32))).decode()}")
DRIVE_TIMEOUT_S = 280


def drive(scenario: Scenario, binary: str, agent: Agent, server: str) -> None:
    """Run the program as soon as the agent's node can have sessions."""
    ready(agent)
    wait_for(lambda: manage(agent, "GET", f"health/node/{agent.name}"), "the node is in the catalog")
    issuer = Issuer()
    variables = {
        "CONSUL_HTTP_ADDR": f"{agent.address}:{HTTP_PORT}",
        "CONSUL_HTTP_TOKEN": MANAGEMENT,
        "SERVER_HTTP_ADDR": f"{server}:{HTTP_PORT}",
        "AUTH_METHOD_CONFIG": json.dumps(issuer.config),
        "BEARER_TOKEN": issuer.jwt("bob"),
    }
    count_reports(scenario, (binary,), DRIVE_TIMEOUT_S, variables)


def run(scenario: Scenario) -> None:
    """Test the features of Consul 1.22 against a client agent and two servers."""
    binary = go_program("go")
    first, second, client = "127.0.21.9", "127.0.21.10", "127.0.21.11"
    joining = (f"-retry-join={first}", "-retry-interval=1s")
    with cluster() as start:
        ready(  # a client agent that asks for a token before it exists refuses it for 30 s
            start(scenario.program, "first", first, "-server", "-bootstrap-expect=2", *FLAGS),
            start(scenario.program, "second", second, "-server", "-bootstrap-expect=2", *FLAGS, *joining),
        )
        agent = start(scenario.program, "client", client, *FLAGS, *joining)
        wait_for(lambda: leader_known(agent), "the client agent has joined")
        drive(scenario, binary, agent, first)
