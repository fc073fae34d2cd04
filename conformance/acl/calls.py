"""Helpers that send requests to ACL-enabled agents with the management token."""

from typing import Any

from tests.support.acl import MANAGEMENT
from tests.support.agents import Agent
from tests.support.waiting import wait_for

LISTS = ("tokens", "policies", "roles", "auth-methods", "binding-rules")


def request_status(agent: Agent, secret: str, method: str, path: str, body: object = b"") -> int:
    """Send a request with the given token and return its status."""
    return agent.request(method, f"/v1/{path}", body, **{"X-Consul-Token": secret}).status


def manage(agent: Agent, method: str, path: str, body: object = b"") -> Any:
    """Send a request with the management token and return the response. Raises ValueError if it fails."""
    answer = agent.request(method, f"/v1/{path}", body, **{"X-Consul-Token": MANAGEMENT})
    if answer.status != 200:
        raise ValueError(f"{agent.name}: {method} {path}: {answer.status} {answer.body}")
    return answer.body


def ready(*agents: Agent) -> None:
    """Wait until ACLs work on each agent. A Consul agent starts in legacy ACL mode."""

    def serves(agent: Agent) -> bool:
        mode = manage(agent, "GET", "agent/self")["Stats"]["consul"]["acl"]
        return mode == "enabled" and len(manage(agent, "GET", "acl/tokens")) > 1

    for agent in agents:
        wait_for(lambda agent=agent: serves(agent), what=agent.name)
