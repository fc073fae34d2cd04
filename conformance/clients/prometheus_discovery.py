"""Tests that Prometheus 3's discovery code, run by the program in prometheus3/, follows a changing catalog."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

from conformance.acl.calls import manage, ready
from conformance.clients.installs import go_program
from conformance.clients.scenario import Scenario, create_token
from tests.support.acl import DEFAULT_DENY
from tests.support.agents import Agent
from tests.support.processes import HTTP_PORT
from tests.support.waiting import wait_for_value

ADDRESS = "127.0.21.6"
RULES = """
agent_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
service "consul" { policy = "deny" }
"""
JOBS = {
    "all": {},
    "filter by tag": {"filter": '"metrics" in ServiceTags'},
    "filter by node": {"filter": 'NodeMeta.env == "test"'},
    "health_filter": {"services": ["web"], "health_filter": 'Checks.Status == "passing"'},
    "tags and node_meta": {"tags": ["metrics", "v1"], "node_meta": {"env": "live"}, "allow_stale": False},
}


def run(scenario: Scenario) -> None:
    """Run the scenario with default-deny ACLs."""
    binary = go_program("prometheus3")
    with scenario.agent(ADDRESS, DEFAULT_DENY) as agent:
        ready(agent)
        common_config = {"server": f"{ADDRESS}:{HTTP_PORT}", "token": create_token(agent, RULES)}
        jobs = json.dumps({name: common_config | job for name, job in JOBS.items()})
        with tempfile.TemporaryDirectory() as folder, scenario.process((binary, jobs), Path(folder) / "log"):
            follow(scenario, agent, Path(folder) / "log")


def read_targets(log: Path, job: str) -> dict[str, dict[str, str]]:
    """Return the labels of a job's targets by service ID. Raises AssertionError if discovery logged an error."""
    groups = {}
    for line in log.read_text().split("\n")[:-1]:
        assert line.startswith("{"), line
        if (update := json.loads(line))["job"] == job:
            groups[update["service"]] = [update["labels"] | target for target in update["targets"] or ()]
    return {target["__meta_consul_service_id"]: target for group in groups.values() for target in group}


def follow(scenario: Scenario, agent: Agent, log: Path) -> None:
    """Change the catalog and check the targets. Each instance is on a node of the same name."""

    def register(name: str, env: str, *tags: str, status: str = "passing") -> None:
        body = {
            "Node": name, "Address": ADDRESS, "NodeMeta": {"env": env},
            "Service": {"ID": name, "Service": name[:-1], "Port": 80, "Tags": tags, "Meta": {"team": "sales"}},
            "Check": {"Name": "up", "ServiceID": name, "Status": status},
        }  # fmt: skip
        manage(agent, "PUT", "catalog/register", body)

    def finds(job: str, step: str, *expected: str) -> None:
        wait_for_value(lambda: sorted(read_targets(log, job)), list(expected), f"{job}: {step}")

    register("db1", "test")
    register("web1", "live", "metrics", "v1")
    register("web2", "live", "metrics")
    finds("all", "what the token may read", "db1", "web1", "web2")
    finds("filter by tag", "matching services", "web1", "web2")
    finds("filter by node", "matching services", "db1")
    finds("health_filter", "matching instances", "web1", "web2")
    finds("tags and node_meta", "matching instances", "web1")
    labels = read_targets(log, "all")["web1"]
    expected = {"dc": "dc1", "health": "passing", "metadata_env": "live", "service_metadata_team": "sales"}
    assert {name: labels[f"__meta_consul_{name}"] for name in expected} == expected, ("labels", labels)

    register("web2", "live", "metrics", status="critical")
    finds("health_filter", "an instance fails", "web1")
    register("db1", "test", "metrics")
    finds("filter by tag", "a service gets the tag", "db1", "web1", "web2")
    register("db1", "live", "metrics")
    finds("filter by node", "the node's metadata changes")
    manage(agent, "PUT", "catalog/deregister", {"Node": "db1"})
    finds("filter by tag", "a service goes", "web1", "web2")
