"""Vivaldi network coordinates: a point per node such that distances predict round-trip times.

The local coordinate moves a little with every measured ping (Dabek et al. 2004, with height; adjustment term after Lee
et al. 2010; a pull towards the origin against drift). This module only does the arithmetic: `swim` takes the
measurements, and `wire.serf` encodes coordinates. All times are in seconds. The order of floating-point operations must
not change, because test vectors compare the results.
"""

from __future__ import annotations

import math
import random
from array import array
from collections.abc import Sequence

from pyconsul_agent.structs.coordinate import VivaldiCoordinate

DIMENSIONS = 8
ERROR_MAX = 1.5
VIVALDI_CE = 0.25
VIVALDI_CC = 0.25
ADJUSTMENT_WINDOW = 20
HEIGHT_MIN = 10.0e-6
LATENCY_FILTER_SIZE = 3
GRAVITY_RHO = 150.0
RTT_MAX_S = 10.0
DISTANCE_NS_MAX = (1 << 63) - 1
"""The cap on distances, since a peer may claim to be so far away that squaring overflows."""
ZERO_THRESHOLD = 1.0e-6
"""The threshold below which a distance, round-trip time or error is too small to divide by."""

NODES_MAX = 1 << 16
"""The maximum number of nodes with stored samples. It guards against name churn, far above any real pool's size."""


class CoordinateError(ValueError):
    """A measurement was rejected. The message gives the reason."""


def new_coordinate() -> VivaldiCoordinate:
    """Return the initial coordinate: the origin, with maximum error."""
    return VivaldiCoordinate(vec=(0.0,) * DIMENSIONS, error=ERROR_MAX, adjustment=0.0, height=HEIGHT_MIN)


def distance_s(a: VivaldiCoordinate, b: VivaldiCoordinate) -> float:
    """Estimate the round-trip time in seconds, truncated to nanoseconds.

    Raises CoordinateError if dimensions differ.
    """
    return distance_ns(a, b) / 1e9


def distance_ns(a: VivaldiCoordinate, b: VivaldiCoordinate) -> int:
    """Estimate the round-trip time between two coordinates in nanoseconds."""
    if len(a.vec or ()) != len(b.vec or ()):
        raise CoordinateError("dimensions aren't compatible")
    raw = _raw_distance(a, b)
    adjusted_s = raw + a.adjustment + b.adjustment
    nanoseconds = (adjusted_s if adjusted_s > 0.0 else raw) * 1e9
    return int(nanoseconds) if abs(nanoseconds) < DISTANCE_NS_MAX else DISTANCE_NS_MAX  # also covers NaN


def is_valid(coordinate: VivaldiCoordinate) -> bool:
    """Return whether every component of the coordinate is finite."""
    components = (*(coordinate.vec or ()), coordinate.error, coordinate.adjustment, coordinate.height)
    return all(math.isfinite(number) for number in components)


def _raw_distance(a: VivaldiCoordinate, b: VivaldiCoordinate) -> float:
    return _magnitude(_difference(a.vec or (), b.vec or ())) + a.height + b.height


def _difference(a: Sequence[float], b: Sequence[float]) -> list[float]:
    return [x - y for x, y in zip(a, b, strict=True)]


def _magnitude(vec: Sequence[float]) -> float:
    total = 0.0
    for x in vec:
        total += x * x
    return math.sqrt(total)


class CoordinateClient:
    """The local node's coordinate, its filters, and the last known coordinates of other nodes."""

    def __init__(self, rng: random.Random, start: VivaldiCoordinate | None = None) -> None:
        self._rng = rng
        self._coordinate = start or new_coordinate()
        self._origin = new_coordinate()
        self._adjustment_samples = [0.0] * ADJUSTMENT_WINDOW
        self._sample_index = 0
        self._latencies: dict[str, tuple[float, ...]] = {}
        self._cache: dict[str, array[float]] = {}  # raw doubles use a third of the memory
        self.resets = 0

    @property
    def coordinate(self) -> VivaldiCoordinate:
        """This node's current coordinate."""
        return self._coordinate

    def cached(self, node: str) -> VivaldiCoordinate | None:
        """Return the coordinate that `node` last reported."""
        components = self._cache.get(node)
        if components is None:
            return None
        error, adjustment, height, *vec = components
        return VivaldiCoordinate(vec=tuple(vec), error=error, adjustment=adjustment, height=height)

    def observe(self, node: str, other: VivaldiCoordinate, rtt_s: float) -> VivaldiCoordinate:
        """Update the local coordinate from a ping of `node`, and cache that node's coordinate.

        If this raises CoordinateError, nothing has changed.
        """
        if len(other.vec or ()) != len(self._coordinate.vec or ()):
            raise CoordinateError("dimensions aren't compatible")
        if not is_valid(other) or not math.isfinite(_raw_distance(self._coordinate, other)):
            raise CoordinateError("coordinate is invalid")
        if not 0.0 <= rtt_s <= RTT_MAX_S:
            raise CoordinateError(
                f"round trip time not in valid range, duration {rtt_s}s is not a positive value less than {RTT_MAX_S}s"
            )
        if node not in self._latencies and len(self._latencies) >= NODES_MAX:
            raise CoordinateError("too many nodes")
        rtt_s = self._latency_filter(node, rtt_s)
        self._update_vivaldi(other, rtt_s)
        self._update_adjustment(other, rtt_s)
        self._update_gravity()
        if not is_valid(self._coordinate):
            self.resets += 1
            self._coordinate = new_coordinate()
        self._cache[node] = array("d", (other.error, other.adjustment, other.height, *(other.vec or ())))
        return self._coordinate

    def forget(self, node: str) -> None:
        """Discard the samples and coordinate of a node that is gone from the pool."""
        self._latencies.pop(node, None)
        self._cache.pop(node, None)

    def _latency_filter(self, node: str, rtt_s: float) -> float:
        samples = self._latencies[node] = (*self._latencies.get(node, ()), rtt_s)[-LATENCY_FILTER_SIZE:]
        return sorted(samples)[len(samples) // 2]

    def _update_vivaldi(self, other: VivaldiCoordinate, rtt_s: float) -> None:
        distance = distance_s(self._coordinate, other)
        rtt_s = max(rtt_s, ZERO_THRESHOLD)
        relative_error = abs(distance - rtt_s) / rtt_s
        total_error = max(self._coordinate.error + other.error, ZERO_THRESHOLD)
        weight = self._coordinate.error / total_error
        error = min(
            VIVALDI_CE * weight * relative_error + self._coordinate.error * (1.0 - VIVALDI_CE * weight), ERROR_MAX
        )
        force = VIVALDI_CC * weight * (rtt_s - distance)
        vec, height = self._apply_force(force, other)
        self._coordinate = VivaldiCoordinate(
            vec=vec, error=error, adjustment=self._coordinate.adjustment, height=height
        )

    def _update_adjustment(self, other: VivaldiCoordinate, rtt_s: float) -> None:
        self._adjustment_samples[self._sample_index] = rtt_s - _raw_distance(self._coordinate, other)
        self._sample_index = (self._sample_index + 1) % ADJUSTMENT_WINDOW
        total = 0.0
        for sample in self._adjustment_samples:
            total += sample
        adjustment = total / (2.0 * ADJUSTMENT_WINDOW)
        current = self._coordinate
        self._coordinate = VivaldiCoordinate(
            vec=current.vec, error=current.error, adjustment=adjustment, height=current.height
        )

    def _update_gravity(self) -> None:
        distance = distance_s(self._origin, self._coordinate)
        vec, height = self._apply_force(-1.0 * (distance / GRAVITY_RHO) ** 2.0, self._origin)
        current = self._coordinate
        self._coordinate = VivaldiCoordinate(vec=vec, error=current.error, adjustment=current.adjustment, height=height)

    def _apply_force(self, force: float, other: VivaldiCoordinate) -> tuple[tuple[float, ...], float]:
        unit, magnitude = self._unit_vector(self._coordinate.vec or (), other.vec or ())
        vec = tuple(x + u * force for x, u in zip(self._coordinate.vec or (), unit, strict=True))
        height = self._coordinate.height
        if magnitude > ZERO_THRESHOLD:
            height = max((height + other.height) * force / magnitude + height, HEIGHT_MIN)
        return vec, height

    def _unit_vector(self, a: Sequence[float], b: Sequence[float]) -> tuple[list[float], float]:
        """Return the unit vector from `b` to `a` and their distance, or a random direction and 0 if they coincide."""
        difference = _difference(a, b)
        magnitude = _magnitude(difference)
        if magnitude > ZERO_THRESHOLD:
            scale = 1.0 / magnitude
            return [x * scale for x in difference], magnitude
        direction = [self._rng.random() - 0.5 for _ in a]
        length = _magnitude(direction)
        if length > ZERO_THRESHOLD:
            scale = 1.0 / length
            return [x * scale for x in direction], 0.0
        return [1.0] + [0.0] * (len(a) - 1), 0.0
