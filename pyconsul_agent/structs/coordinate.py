"""Vivaldi network coordinates and the rows that hold them."""

from __future__ import annotations

from pyconsul_agent.structs.base import GoStruct, wire


class VivaldiCoordinate(GoStruct):
    """A point whose distance from another estimates their round-trip time (Consul's `coordinate.Coordinate`)."""

    vec: tuple[float, ...] | None = wire("Vec", default=None)
    error: float = wire("Error", default=0.0)
    adjustment: float = wire("Adjustment", default=0.0)
    height: float = wire("Height", default=0.0)


class Coordinate(GoStruct):
    """The network coordinate of a node in one segment."""

    node: str = wire("Node", default="")
    segment: str = wire("Segment", default="")
    coord: VivaldiCoordinate | None = wire("Coord", default=None)


class DatacenterMap(GoStruct):
    """The WAN coordinates of one datacenter's servers."""

    datacenter: str = wire("Datacenter", default="")
    area_id: str = wire("AreaID", default="")
    coordinates: tuple[Coordinate, ...] | None = wire("Coordinates", default=None)
