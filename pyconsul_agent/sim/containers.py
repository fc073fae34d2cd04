"""A simulated container network: as with Docker, a node gets an address and a name at its start and loses them."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import Any, Protocol

from pyconsul_agent.sim.host import SimHost
from pyconsul_agent.sim.world import World

FIRST = 11
"""10.0.0.11, as in the example cluster."""
USED, UNUSED = "10.0", "10.1"

IMAGE: Mapping[str, Any] = {"rejoin_after_leave": True, "search_network": True, "leave_on_terminate": True}
"""What the image is configured with, as far as it matters here."""


class Node(Protocol):
    """The part of a `cluster.Node` that the container network uses."""

    name: str
    ip: str
    host: SimHost
    flags: dict[str, Any]


class Cluster(Protocol):
    """The part of a `cluster.Cluster` that the container network uses."""

    world: World


class ContainerNetwork:
    """`fresh`: nobody ever gets an address that was used before; else the lowest free one. `named`: names resolve."""

    def __init__(self, cluster: Cluster, *, fresh: bool = False, named: bool = True) -> None:
        self._network = cluster.world.network
        self._fresh = fresh
        self._named = named
        self._numbers = itertools.count(FIRST)
        self._taken: dict[int, Node] = {}

    def attach(self, node: Node) -> None:
        """Before its start."""
        self.detach(node)
        numbers = self._numbers if self._fresh else itertools.count(FIRST)
        number = next(number for number in numbers if number not in self._taken)
        self._taken[number] = node
        node.ip = f"{UNUSED if self._fresh else USED}.{number >> 8}.{number & 0xFF}"
        node.flags.update(bind_addr=node.ip, client_addr=node.ip)
        self._network.move_host(node.host, node.ip)
        if self._named:
            self._network.names[node.name] = [node.ip]

    def detach(self, node: Node) -> None:
        """After its end: whoever dials it hears nothing."""
        self._taken = {number: other for number, other in self._taken.items() if other is not node}
        self._network.move_host(node.host)
        self._network.names.pop(node.name, None)
