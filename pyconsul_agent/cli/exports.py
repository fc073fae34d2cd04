"""Adds services to the `exported-services` config entry."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pyconsul_agent.api.endpoints.mesh import ConfigEntries
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.http_api import API, APIError, call

KIND, NAME = "exported-services", "default"
ATTEMPTS_MAX = 5


def split_names(text: str, flag: str) -> list[str]:
    """Split a comma-separated flag value into names. Raises Failure if a name is empty."""
    names = [name.strip() for name in text.split(",")] if text else []
    if not all(names):
        raise Failure(f"-{flag} contains an empty name")
    return names


def add_exports(api: API, services: Sequence[str], peers: Sequence[str]) -> None:
    """Export each service to each peer, preserving existing and concurrently added exports. Raises Failure."""
    for _ in range(ATTEMPTS_MAX):
        with fail_on_error(f"Error reading config entry {KIND}/{NAME}", APIError):
            entry = api.json(call(ConfigEntries.get, KIND, NAME), absent=404) or {}
        exports = [dict(export) for export in entry.get("Services") or ()]
        for service in services:
            _add(exports, service, peers)
        new_entry = {"Kind": KIND, "Name": NAME, "Services": exports, "Meta": entry.get("Meta")}
        if api.perform(
            "Error writing config entry", call(ConfigEntries.put, new_entry, cas=entry.get("ModifyIndex", 0))
        ):
            return
    raise Failure("Config entry was changed during update. Please try again")


def _add(exports: list[dict[str, Any]], service: str, peers: Sequence[str]) -> None:
    row = next((export for export in exports if export["Name"] == service), None)
    if row is None:
        row = {"Name": service}
        exports.append(row)
    consumers = list(row.get("Consumers") or ())
    existing_peers = {consumer.get("Peer") for consumer in consumers}
    row["Consumers"] = consumers + [{"Peer": peer} for peer in dict.fromkeys(peers) if peer not in existing_peers]
