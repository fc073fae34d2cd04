"""A monotonic clock that keeps running while the machine is suspended, and is shared by all its processes."""

from __future__ import annotations

import time

from pyconsul_agent.env import real_time

_CLOCK_ID = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC) if hasattr(time, "clock_gettime") else None
"""The ID of the clock that includes time spent suspended.

On macOS, CLOCK_MONOTONIC includes it but `time.monotonic` does not. Windows has only `time.monotonic`, which includes
it.
"""


def now() -> float:
    """Return the seconds since an arbitrary reference point."""
    return real_time.monotonic() if _CLOCK_ID is None else time.clock_gettime(_CLOCK_ID)
