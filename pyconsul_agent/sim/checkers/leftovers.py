"""Checks that no task, timer or connection outlives its owner (I16)."""

from __future__ import annotations

from pyconsul_agent.sim.history import Violation
from pyconsul_agent.sim.owner import CURRENT_OWNER, Owner
from pyconsul_agent.sim.world import World


def check(world: World) -> None:
    """Raise Violation if anything was leaked. Call this after every process has exited."""
    leftovers = world.leftovers()
    for timer in world.loop.pending_timers():
        owner: Owner | None = timer._context.get(CURRENT_OWNER)  # type: ignore[attr-defined]
        if owner is not None and any(process.exited_cleanly(owner) for process in world.processes):
            leftovers.append(f"{owner.name}: timer {timer!r}")
    if leftovers:
        raise Violation("I16 leftovers:\n" + "\n".join(leftovers))
