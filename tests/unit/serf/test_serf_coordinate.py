"""Vivaldi coordinates: their updates and refusals. The vectors of the original are in conformance/vectors."""

import math
import random

import pytest

from pyconsul_agent.serf.coordinate import (
    DISTANCE_NS_MAX,
    CoordinateClient,
    CoordinateError,
    distance_ns,
    new_coordinate,
)
from pyconsul_agent.structs.coordinate import VivaldiCoordinate


@pytest.mark.parametrize("rtt", [-0.001, 10.001, math.nan])
def test_invalid_rtt_leaves_coordinate_unchanged(rtt):
    client = CoordinateClient(random.Random(1))
    with pytest.raises(CoordinateError):
        client.observe("b", new_coordinate(), rtt)
    assert client.coordinate == new_coordinate()


def test_infinite_coordinates_are_refused():
    client = CoordinateClient(random.Random(1))
    with pytest.raises(CoordinateError, match="invalid"):
        client.observe("b", VivaldiCoordinate(vec=(math.inf,) * 8), 0.1)
    assert client.cached("b") is None


@pytest.mark.parametrize("far", [1e300, -1e300, 1.7e308])
def test_out_of_range_peer_is_rejected_with_finite_distance(far):
    client = CoordinateClient(random.Random(1))
    other = VivaldiCoordinate(vec=(far,) * 8, height=far)
    with pytest.raises(CoordinateError, match="invalid"):
        client.observe("b", other, 0.1)
    assert client.coordinate == new_coordinate()
    assert distance_ns(client.coordinate, other) == DISTANCE_NS_MAX
    assert distance_ns(other, VivaldiCoordinate(vec=other.vec, height=far, adjustment=-far)) == DISTANCE_NS_MAX


def test_coincident_nodes_separate_randomly():
    client = CoordinateClient(random.Random(1))
    client.observe("b", new_coordinate(), 0.1)
    assert any(client.coordinate.vec)


def test_forgotten_node_is_removed_from_cache():
    client = CoordinateClient(random.Random(1))
    client.observe("b", new_coordinate(), 0.1)
    assert client.cached("b") == new_coordinate()
    client.forget("b")
    assert client.cached("b") is None
