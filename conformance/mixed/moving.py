"""What the tests of docs/guides/from-consul.md share."""

from __future__ import annotations

from typing import Any

from tests.support.agents import Agent
from tests.support.processes import ROOT

MANAGEMENT_TOKEN = "5d1c0e7a-0000-4000-8000-000000000001"
GUIDE = (ROOT / "docs/guides/from-consul.md").read_text()


def api(agent: Agent, method: str, path: str, body: object = b"") -> Any:
    """Send a request with the management token. Raises OSError unless it succeeds."""
    answer = agent.request(method, path, body, **{"X-Consul-Token": MANAGEMENT_TOKEN})
    if answer.status != 200:
        raise OSError(f"{answer.status} {answer.body}")
    return answer.body
