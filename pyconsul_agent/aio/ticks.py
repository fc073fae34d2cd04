"""One tick per second, which all periodic checks of an agent share, so that they wake the process only once.

Use it only for what announces no change: a stall, the wall clock, or another machine. To follow the agent's own state,
wait on a `Notifier` instead.
"""

from __future__ import annotations

import asyncio

from pyconsul_agent.aio.timeouts import sleep

TICK_S = 1.0
EARLY_S_MAX = 0.01
"""A timer may fire slightly before its tick, because the event loop rounds times. That tick then counts as past."""


def next_tick_at() -> float:
    """Return the time of the next tick on the event loop's clock."""
    now = asyncio.get_running_loop().time()
    return ((now + EARLY_S_MAX) // TICK_S + 1) * TICK_S


async def next_tick() -> None:
    """Wait until the next tick."""
    await sleep(next_tick_at() - asyncio.get_running_loop().time())
