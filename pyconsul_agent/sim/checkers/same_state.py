"""Checks that servers with the same applied index have the same state (I4)."""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.sim.history import Violation


def check(states: Mapping[str, tuple[int, bytes]]) -> None:
    """Raise Violation unless all servers agree. `states` maps each server to its applied index and state digest."""
    digests_by_index: dict[int, tuple[str, bytes]] = {}
    for server, (index, digest) in states.items():
        first_server, expected_digest = digests_by_index.setdefault(index, (server, digest))
        if digest != expected_digest:
            raise Violation(f"I4 same state: {server} and {first_server} differ at applied index {index}")
    if len(digests_by_index) > 1:
        raise Violation(
            f"I4 same state: applied indexes differ: { {name: state[0] for name, state in states.items()} }"
        )
