"""Simulated machines with two addresses."""

from collections import defaultdict

from pyconsul_agent.sim.cluster import Cluster
from pyconsul_agent.sim.net import SimNetwork

PREFERRED_PREFIX = "10.9.0."


def record_sources(monkeypatch):
    """Give each machine another address, which its kernel prefers. Return the connections' sources, by port."""
    add, establish = Cluster.add, SimNetwork.establish
    sources_by_port = defaultdict(set)

    def add_with_second_address(cluster, name, ip, **flags):
        node = add(cluster, name, ip, **flags)
        cluster.world.network.move_host(node.host, PREFERRED_PREFIX + ip.rpartition(".")[2], ip)
        return node

    def record_source(network, client, listener):
        sources_by_port[client.peer[1]].add(client.local[0])
        establish(network, client, listener)

    monkeypatch.setattr(Cluster, "add", add_with_second_address)
    monkeypatch.setattr(SimNetwork, "establish", record_source)
    return sources_by_port
