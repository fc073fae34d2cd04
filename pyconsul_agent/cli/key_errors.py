"""Formats the error for a failed KV read, which Consul 1.10 prints without the agent's reason."""

from __future__ import annotations

from dataclasses import replace

from pyconsul_agent.api.agent import LocalAgent
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.version import PRESENTABLE_VERSIONS


def key_error(api: API, status: int, text: str) -> str:
    """Return the error message for a failed KV read, which is normally `text`.

    compat: if the agent is configured to emulate Consul 1.10.11, return only the status, without the reason.
    """
    if status < 400:  # no response, or a redirect, which this client explains itself
        return text
    try:  # omit the token and the flags, which may have caused the error
        version_info = replace(api.with_token(""), shared_query={}).json(call(LocalAgent.version))
    except APIError:  # the first error is the one to report
        return text
    agent_release = None
    if isinstance(version_info, dict):
        agent_release = PRESENTABLE_VERSIONS.get(version_info.get("HumanVersion", ""))
    if agent_release is None or agent_release.cli_shows_key_error_reason or version_info.get("PyconsulAdditions"):
        return text
    return f"Unexpected response code: {status}"
