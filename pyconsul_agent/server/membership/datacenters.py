"""The datacenters known by WAN gossip, with their distances and their servers."""

from __future__ import annotations

from pyconsul_agent.query.near import nearest_datacenters
from pyconsul_agent.runtime.gossip.pool import GossipPool
from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.server.membership.directory import ServerDirectory, servers_by_id
from pyconsul_agent.structs.coordinate import Coordinate, DatacenterMap
from pyconsul_agent.structs.member import MemberStatus


class Datacenters:
    """All datacenters, as seen from this one. An empty `primary` means that this datacenter is the primary."""

    def __init__(
        self, local: str, primary_datacenter: str, directory: ServerDirectory, lan: GossipPool, wan: GossipPool | None
    ) -> None:
        self.local = local
        self.primary = primary_datacenter or local
        self._directory = directory
        self._lan = lan
        self._wan = wan

    def names(self) -> list[str]:
        """Return the names of all known datacenters, this one first."""
        return self._directory.datacenters()

    def others(self) -> list[str]:
        """Return the names of the other datacenters, nearest first."""
        remote_names = self.names()[1:]
        if self._wan is None or not remote_names:
            return remote_names
        return nearest_datacenters(remote_names, self._wan.coordinate(), self.coordinates())

    def is_known(self, datacenter: str) -> bool:
        """Return whether any server is known in the given remote datacenter."""
        return self._directory.has_datacenter(datacenter)

    def servers_in(self, datacenter: str) -> list[ServerInfo]:
        """Return a datacenter's servers that have not left. Failed servers are included, because they may recover."""
        if datacenter != self.local:
            return self._directory.servers_in(datacenter)
        servers = servers_by_id(self._lan.members(), datacenter).values()
        return [info for info in servers if info.status is not MemberStatus.LEFT]

    def coordinates(self) -> list[DatacenterMap]:
        """Return the WAN coordinates of each datacenter's live servers, for those that have reported one."""
        if self._wan is None:
            return []
        coordinates_by_dc: dict[str, list[Coordinate]] = {}
        for member in self._wan.members():
            coordinate = self._wan.cached_coordinate(member.name)
            name, _, datacenter = member.name.rpartition(".")
            if coordinate is not None and member.status is MemberStatus.ALIVE:
                coordinates_by_dc.setdefault(datacenter, []).append(Coordinate(node=name, coord=coordinate))
        return [
            DatacenterMap(datacenter=datacenter, area_id="wan", coordinates=tuple(rows))
            for datacenter, rows in sorted(coordinates_by_dc.items())
        ]
