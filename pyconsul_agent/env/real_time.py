"""Reads the real clocks, even if freezegun or a mock has replaced `time.monotonic` or `time.time_ns`."""

from __future__ import annotations

import time
from importlib.machinery import BuiltinImporter, ModuleSpec
from typing import Any

if hasattr(time, "clock_gettime"):

    def monotonic() -> float:
        """Return monotonic seconds."""
        return time.clock_gettime(time.CLOCK_MONOTONIC)

    def wall_ns() -> int:
        """Return the nanoseconds since 1970."""
        return time.clock_gettime_ns(time.CLOCK_REALTIME)

else:
    # Windows has only the functions that tests replace, possibly before this import. A new instance of the built-in
    # module has the originals.
    _original_time: Any = BuiltinImporter.create_module(ModuleSpec("time", None))

    def monotonic() -> float:
        """Return monotonic seconds."""
        return float(_original_time.monotonic())

    def wall_ns() -> int:
        """Return the nanoseconds since 1970."""
        return int(_original_time.time_ns())
