"""Verifies that a read with `peer` returned imported data. This module does no I/O.

An agent that does not support `?peer=` ignores it and returns data from its own cluster. Consul 1.10 always does this,
and 1.16 does it except when listing a service's instances. Imported rows include their peer's name, so a row without
that name reveals the problem.
"""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from typing import Any

from pyconsul_agent.api.errors import APIError

SERVICE_NAMES = "/v1/catalog/services"
"""The only endpoint whose response does not include the peer name. `Caller.result` verifies it by reading `NODES`."""
NODES = "/v1/catalog/nodes"
_PATHS_WITH_ROWS = ("/v1/health/", NODES, "/v1/catalog/service/", "/v1/catalog/connect/", "/v1/catalog/node-services/")


def peer_reader[T](path: str, peer: str, read: Callable[[Any], T]) -> Callable[[Any], T]:
    """Wrap a response parser so that it rejects local rows. Raises ValueError if the path does not support peers."""
    if not isinstance(peer, str):
        raise TypeError(f"peer must be the name of a peering, not {type(peer).__name__}")
    if path == SERVICE_NAMES:
        return read
    if not path.startswith(_PATHS_WITH_ROWS):
        raise ValueError(
            f"Consul does not support peer= on {path}: only nodes, services and checks are imported from a peer"
        )

    def read_imported(value: Any) -> T:
        if not all(map(_peer_of, _rows_in(value))):
            text = (
                f"the agent ignores peer={peer!r} at {path} and returned local data instead. "
                "Use an agent that supports this read for cluster peers and reports version 1.13 or later"
            )
            raise APIError(text, HTTPStatus.OK)
        return read(value)

    return read_imported


def _rows_in(value: Any) -> list[Any]:
    """Return the rows of a list response, or the node from a single-node response."""
    if isinstance(value, list):
        return value
    return [value["Node"]] if value and value.get("Node") else []


def _peer_of(row: Any) -> object:
    node = row.get("Node")
    return (node if isinstance(node, dict) else row).get("PeerName")
