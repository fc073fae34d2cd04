"""`rtt`: estimates the round-trip time between two nodes from their network coordinates."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul_agent.api.endpoints.agent import LocalAgent
from pyconsul_agent.api.endpoints.operator import Operator
from pyconsul_agent.cli.command import CONNECTION, FORMAT_FLAG, Command, Context
from pyconsul_agent.cli.failures import fail_on_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.query.near import distance_s
from pyconsul_agent.structs.coordinate import VivaldiCoordinate
from pyconsul_agent.wire.go.gotypes import quote

OptionalCoordinate = Mapping[str, Any] | None


def run(context: Context, arguments: Sequence[str]) -> int:
    """Print the estimated round-trip time."""
    if len(arguments) not in (1, 2):
        return context.usage_error("One or two node names must be specified")
    api = context.api()
    names = list(arguments)
    wan = context.on("wan")
    with fail_on_error("Unable to look up agent info", APIError):
        if len(names) == 1:
            names.append(_fetch_local_node_name(api, wan))
    if wan and any(name.count(".") != 1 for name in names):
        return context.print_error("Node names must be specified as <node name>.<datacenter> with -wan")
    with fail_on_error("Error getting coordinates", APIError):
        coordinates = _wan_coordinates(api, names) if wan else _lan_coordinates(api, names)
    for name, coordinate in zip(names, coordinates, strict=True):
        if coordinate is None:
            return context.print_error(f"Could not find a coordinate for node {quote(name)}")
    first, second = (_parse_coordinate(row) for row in coordinates if row is not None)
    milliseconds = distance_s(first, second) * 1000.0
    pool = "WAN" if wan else "LAN"
    if context.wants_json():
        context.print_json({"Nodes": names, "Milliseconds": milliseconds, "Coordinates": pool})
        return 0
    context.print_line(f"Estimated {names[0]} <-> {names[1]} rtt: {milliseconds:.3f} ms (using {pool} coordinates)")
    return 0


def _fetch_local_node_name(api: API, wan: bool) -> str:
    config = api.json(call(LocalAgent.info))["Config"]
    return f"{config['NodeName']}.{config['Datacenter']}" if wan else str(config["NodeName"])


def _lan_coordinates(api: API, names: Sequence[str]) -> list[OptionalCoordinate]:
    """Return the nodes' coordinates in a segment that both belong to."""
    rows = api.json(call(Operator.coordinates)) or []
    coordinate_sets = [
        {row["Segment"]: row["Coord"] for row in rows if row["Node"].lower() == name.lower()} for name in names
    ]
    shared_segments = sorted(set(coordinate_sets[0]) & set(coordinate_sets[1]))
    if shared_segments:
        return [coordinates[shared_segments[0]] for coordinates in coordinate_sets]
    # Consul blames the first node here, even if only the second is unknown, unless only the first has a coordinate.
    return [next(iter(coordinate_sets[0].values()), None), None]


def _wan_coordinates(api: API, names: Sequence[str]) -> list[OptionalCoordinate]:
    """Return the servers' coordinates in an area that both belong to."""
    datacenter_maps = api.json(call(Operator.wan_coordinates)) or []
    areas: list[dict[str, OptionalCoordinate]] = []
    for name in names:
        node, _, datacenter = name.partition(".")
        areas.append(
            {
                entry["AreaID"]: row["Coord"]
                for entry in datacenter_maps
                if entry["Datacenter"] == datacenter
                for row in entry["Coordinates"] or []
                if row["Node"].partition(".")[0].lower() == node.lower()
            }
        )
    shared_areas = sorted(set(areas[0]) & set(areas[1]))
    return [area[shared_areas[0]] for area in areas] if shared_areas else [None, None]


def _parse_coordinate(value: Mapping[str, Any]) -> VivaldiCoordinate:
    return VivaldiCoordinate(
        vec=tuple(value.get("Vec") or ()),
        error=value.get("Error", 0.0),
        adjustment=value.get("Adjustment", 0.0),
        height=value.get("Height", 0.0),
    )


RTT = Command(
    "consul rtt [options] node1 [node2]",
    "Estimates the round-trip time between two nodes from their network coordinates, without sending a packet. "
    "The second node defaults to this agent. With -wan, names have the form <node>.<datacenter>.",
    run,
    (
        FORMAT_FLAG,
        Flag("wan", "bool", "Use WAN coordinates, to compare servers in different datacenters."),
    ),
    shared_flags=(CONNECTION,),
)
