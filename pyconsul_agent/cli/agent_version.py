"""Asks an agent which version of Consul it behaves like."""

from __future__ import annotations

import re

from pyconsul_agent.api.agent import LocalAgent
from pyconsul_agent.cli.http_api import API, call
from pyconsul_agent.version import DEFAULT, PRESENTABLE_VERSIONS, REFERENCE, Presented, presented_for_release


def presented_by(api: API) -> Presented:
    """Return the agent's behavior. The request needs no permission. Raises APIError."""
    version_info = api.json(call(LocalAgent.version), absent=404)
    if version_info is None:  # Consul before 1.16 lacks the route
        return REFERENCE
    if version_info.get("PyconsulAdditions"):
        return DEFAULT
    version = version_info["HumanVersion"]
    if "PyconsulVersion" in version_info and not version_info.get("PyconsulLatest"):
        numbered_value = PRESENTABLE_VERSIONS.get(version.removesuffix(".0"))
        if numbered_value is not None:
            return numbered_value
    numbers = re.findall(r"\d+", version)[:3]
    return presented_for_release(tuple(map(int, numbers)))
