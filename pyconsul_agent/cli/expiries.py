"""Finds the keys that expire, for the commands that copy or overwrite keys. Raises APIError."""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.api.endpoints import command_calls
from pyconsul_agent.cli.http_api import API, APIError, call


def expiring_keys(api: API, prefixes: Sequence[str]) -> set[str]:
    """Return the names of the keys under these prefixes that expire."""
    return set(remaining_times(api, prefixes))


def remaining_times(api: API, prefixes: Sequence[str]) -> dict[str, str]:
    """Return the time that each expiring key under these prefixes has left, as a Go duration.

    The result is empty if the agent or the leader does not support expiry.
    """
    calls = (call(command_calls.key_expiries, prefix) for prefix in prefixes)
    try:
        return {row["Key"]: row["Remaining"] for read in calls for row in api.json(read)}
    except APIError as error:
        if error.status in (404, 501):
            return {}
        raise
