"""Makes the replay of a simulated server's log take time, as it does on a real one."""

import asyncio
from unittest.mock import patch

from pyconsul_agent.runtime.raft import apply

ENTRY_COUNT = 128
"""In the simulation, this many entries stand for the 16,384 that a log can have after its last snapshot."""


def slow_replay(duration_s=3.0):
    """Return a context in which `ENTRY_COUNT` entries in a row take this long to apply. Single ones take no time."""
    slice_s = duration_s * apply.SLICE_ENTRIES / ENTRY_COUNT
    return patch.object(apply, "sleep", lambda _: asyncio.sleep(slice_s))
