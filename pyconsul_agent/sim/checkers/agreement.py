"""Checks that once faults stop, all agents see each other as alive (I15) and the catalog matches the agents (I14)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from pyconsul_agent.sim.history import Violation


def disagreements(views: Mapping[str, Mapping[str, str]]) -> list[str]:
    """List the cases where an agent does not see another as alive. `views` maps each agent to its member statuses."""
    return [
        f"{viewer} sees {name} as {view.get(name, 'unknown')}"
        for viewer, view in views.items()
        for name in views
        if view.get(name) != "alive"
    ]


def check_catalog(
    node: str, local: Iterable[tuple[str, tuple[str, ...]]], catalog: Iterable[tuple[str, tuple[str, ...]]]
) -> None:
    """Raise Violation if an agent's (service ID, tags) pairs differ from those in the catalog."""
    local_state = dict(local)
    catalog_state = dict(catalog)
    if local_state != catalog_state:
        raise Violation(f"I14 anti-entropy: {node} has {local_state}, but the catalog has {catalog_state}")
