"""Converts durations given as seconds, a timedelta, or a string such as "30s"."""

from __future__ import annotations

import math
from datetime import timedelta

from pyconsul_agent.wire.go.gotypes import format_duration, parse_duration

Duration = str | float | timedelta
"""A duration: a number of seconds, a timedelta, or a string with a unit such as "10m"."""


def to_seconds(time: Duration) -> float:
    """Convert a duration to seconds. Raises ValueError or TypeError."""
    if isinstance(time, timedelta):
        time_s = time.total_seconds()
    elif isinstance(time, str):
        try:
            time_s = parse_duration(time) / 1e9
        except ValueError:
            raise ValueError(
                f'a duration string must be a number with a unit, such as "30s" or "1h15m": {time!r}'
            ) from None
    elif isinstance(time, int | float) and not isinstance(time, bool):
        time_s = time
    else:
        raise TypeError(f'a duration must be seconds, a timedelta or a string such as "30s", not {type(time).__name__}')
    if not 0 <= time_s < math.inf:
        raise ValueError(f"a duration must be finite and not negative: {time}")
    return time_s


def duration_text(time: Duration) -> str:
    """Format a duration as a string that Consul accepts. Raises ValueError or TypeError."""
    return format_duration(round(to_seconds(time) * 1e9))
