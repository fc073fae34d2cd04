"""A monotonic clock that goes on while the machine is suspended. All processes of a machine read the same time."""

from __future__ import annotations

import time

_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC) if hasattr(time, "clock_gettime") else None
"""On macOS CLOCK_MONOTONIC counts sleep, and `time.monotonic` does not. Windows has only the latter, where it does."""


def now() -> float:
    """Return the seconds since an arbitrary reference point."""
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)
