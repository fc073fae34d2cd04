"""Finds the servers whose address in gossip differs from that in the raft configuration.

Raft dials a server where gossip sees it. The address in the configuration is what remains after a restart of all, and
what `/v1/status/peers` shows; a leader that finds it outdated takes that for a move, never for another server.
"""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.structs.raft import Configuration


def moved(configuration: Configuration, alive: Mapping[str, str]) -> dict[str, str]:
    """The addresses to change, by raft ID. `alive`: where the living servers are, by raft ID (`ip:port`).

    A server that is down and whose old address one of the configuration has now gets the address that this one left:
    containers that start in another order exchange theirs. Addresses stay unique, else nothing is changed yet.
    """
    servers = configuration.servers or ()
    present = {server.id: server.address for server in servers}
    wanted = {id_: alive.get(id_, address) for id_, address in present.items()}
    taken_by = {wanted[id_]: id_ for id_ in present if id_ in alive}
    for id_ in present:
        if id_ in alive:
            continue
        address = present[id_]
        while (other := taken_by.get(address)) is not None:
            address = present[other]
        wanted[id_] = address
    if len(set(wanted.values())) != len(wanted):
        return {}  # two are said to live at one address: gossip has not heard everything yet
    return {id_: address for id_, address in wanted.items() if address != present[id_]}
