"""Computes quantiles of recent samples for Prometheus, keeping at most a few hundred values per series.

Time is divided into slices, each of which keeps up to SLICE_VALUES_MAX values. When a slice is full, every other value
is discarded and the sampling rate is halved, so the retained values stay evenly spread over the slice. This module
performs no I/O.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from itertools import accumulate, repeat
from operator import itemgetter

QUANTILES = (0.5, 0.9, 0.99)
SLICE_S = 2
SLICE_COUNT = 5
"""The number of slices, which together cover the ten-second window of Consul's Prometheus sink."""
SLICE_VALUES_MAX = 128


class SliceClock:
    """The number of the current time slice, set by the registry."""

    __slots__ = ("now",)

    def __init__(self) -> None:
        self.now = 0


class _TimeSlice:
    __slots__ = ("number", "skip", "stride", "values", "zeros")

    def __init__(self, number: int) -> None:
        self.number = number
        self.stride = 1
        self.skip = 0
        self.values: list[float] = []
        self.zeros = 0


class SampleWindow:
    """The recent samples of one series."""

    __slots__ = ("_slice_clock", "_slices")

    def __init__(self, slice_clock: SliceClock) -> None:
        self._slice_clock = slice_clock
        self._slices: deque[_TimeSlice] = deque(maxlen=SLICE_COUNT)

    def add(self, value: float) -> None:
        """Add one sample."""
        time_slice = self._current_slice()
        if time_slice.skip:
            time_slice.skip -= 1
            return
        time_slice.values.append(value)
        if len(time_slice.values) >= SLICE_VALUES_MAX:
            time_slice.values = time_slice.values[::2]
            time_slice.stride *= 2
        time_slice.skip = time_slice.stride - 1

    def add_zeros(self, count: int) -> None:
        """Add `count` samples of 0."""
        self._current_slice().zeros += count

    def _current_slice(self) -> _TimeSlice:
        now = self._slice_clock.now
        if not self._slices or self._slices[-1].number != now:
            self._slices.append(_TimeSlice(now))
        return self._slices[-1]

    def quantiles(self, wanted: Sequence[float] = QUANTILES) -> list[float]:
        """Return the value at each quantile, or NaN if there are no recent samples."""
        cutoff_tick = self._slice_clock.now - SLICE_COUNT
        weighted_values: list[tuple[float, int]] = []
        for time_slice in self._slices:
            if time_slice.number > cutoff_tick:
                weighted_values += zip(time_slice.values, repeat(time_slice.stride))
                if time_slice.zeros:
                    weighted_values.append((0.0, time_slice.zeros))
        if not weighted_values:
            return [math.nan] * len(wanted)
        weighted_values.sort(key=itemgetter(0))
        ranks = list(accumulate(map(itemgetter(1), weighted_values)))
        return [weighted_values[bisect_left(ranks, quantile * ranks[-1])][0] for quantile in wanted]
