"""Sorting by network distance, from Vivaldi coordinates."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence

from pyconsul_agent.structs.coordinate import DatacenterMap, VivaldiCoordinate

CoordinateSet = Mapping[str, VivaldiCoordinate]
"""A node's coordinates by network segment."""


def distance_s(origin: VivaldiCoordinate, other: VivaldiCoordinate) -> float:
    """Estimate the round-trip time in seconds, which is infinite if the dimensions differ."""
    origin_vector = origin.vec or ()
    other_vector = other.vec or ()
    if len(origin_vector) != len(other_vector):
        return math.inf
    raw = math.dist(origin_vector, other_vector) + origin.height + other.height
    adjusted_s = raw + origin.adjustment + other.adjustment
    return adjusted_s if adjusted_s > 0.0 else raw


def distance_between_sets_s(origin: CoordinateSet, other: CoordinateSet) -> float:
    """Return the distance in a segment that both sets share, or infinity if there is none."""
    shared_segments = sorted(set(origin) & set(other))
    return distance_s(origin[shared_segments[0]], other[shared_segments[0]]) if shared_segments else math.inf


def sort_near[RowT](
    rows: Sequence[RowT],
    source: CoordinateSet,
    node_of: Callable[[RowT], str],
    coordinates_of: Callable[[str], CoordinateSet],
) -> list[RowT]:
    """Sort `rows` by distance from `source`. The sort is stable, and unknown distances come last."""
    if not source:
        return list(rows)
    distances = {name: distance_between_sets_s(source, coordinates_of(name)) for name in {node_of(row) for row in rows}}
    return sorted(rows, key=lambda row: distances[node_of(row)])


def nearest_datacenters(
    names: Sequence[str], origin: VivaldiCoordinate, datacenter_maps: Sequence[DatacenterMap]
) -> list[str]:
    """Sort datacenters by the median distance to their servers.

    The sort is stable; those without coordinates come last.
    """
    coords_by_dc = {
        entry.datacenter: [row.coord for row in entry.coordinates or () if row.coord] for entry in datacenter_maps
    }
    distances = {
        name: _high_median([distance_s(origin, other) for other in coords_by_dc.get(name) or ()] or [math.inf])
        for name in names
    }
    return sorted(names, key=lambda name: distances[name])


def _high_median(values: list[float]) -> float:
    return sorted(values)[len(values) // 2]
