"""A simulated container network. As in Docker, a node has an address and a DNS name only while it is running."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import Any, Protocol

from pyconsul_agent.sim.host import SimHost
from pyconsul_agent.sim.world import World

FIRST_HOST_NUMBER = 11
"""The host number of the first address, 10.0.0.11, which matches the example cluster."""
REUSED_IP_PREFIX = "10.0"
FRESH_IP_PREFIX = "10.1"

IMAGE_SETTINGS: Mapping[str, Any] = {"rejoin_after_leave": True, "search_network": True, "leave_on_terminate": True}
"""The Docker image's settings that affect the simulation."""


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
    """Assigns addresses to containers.

    Each gets the lowest free address or, with `uses_fresh_addresses`, one that has never been used. With
    `has_dns_names`, node names resolve in DNS.
    """

    def __init__(self, cluster: Cluster, *, uses_fresh_addresses: bool = False, has_dns_names: bool = True) -> None:
        self._network = cluster.world.network
        self._uses_fresh_addresses = uses_fresh_addresses
        self._has_dns_names = has_dns_names
        self._host_numbers = itertools.count(FIRST_HOST_NUMBER)
        self._nodes_by_host_number: dict[int, Node] = {}

    def attach(self, node: Node) -> None:
        """Assign an address and name to a node that is about to start."""
        self.detach(node)
        host_numbers = self._host_numbers if self._uses_fresh_addresses else itertools.count(FIRST_HOST_NUMBER)
        number = next(number for number in host_numbers if number not in self._nodes_by_host_number)
        self._nodes_by_host_number[number] = node
        node.ip = f"{FRESH_IP_PREFIX if self._uses_fresh_addresses else REUSED_IP_PREFIX}.{number >> 8}.{number & 0xFF}"
        node.flags.update(bind_addr=node.ip, client_addr=node.ip)
        self._network.move_host(node.host, node.ip)
        if self._has_dns_names:
            self._network.names[node.name] = [node.ip]

    def detach(self, node: Node) -> None:
        """Release a stopped node's address and name. Connection attempts to that address get no response."""
        self._nodes_by_host_number = {
            number: other for number, other in self._nodes_by_host_number.items() if other is not node
        }
        self._network.move_host(node.host)
        self._network.names.pop(node.name, None)
