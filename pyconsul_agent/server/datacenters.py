"""The datacenters known by WAN gossip, with their distances and their servers."""

from __future__ import annotations

from pyconsul_agent.query.near import nearest_datacenters
from pyconsul_agent.runtime.gossip.pool import GossipPool
from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.server.directory import ServerDirectory, servers_by_id
from pyconsul_agent.structs.coordinate import Coordinate, DatacenterMap
from pyconsul_agent.structs.member import MemberStatus


class Datacenters:
    """Every datacenter, seen from this one. `primary` may be empty: then it is this one."""

    def __init__(
        self, own: str, primary: str, directory: ServerDirectory, lan: GossipPool, wan: GossipPool | None
    ) -> None:
        self.own = own
        self.primary = primary or own
        self._directory = directory
        self._lan = lan
        self._wan = wan

    def names(self) -> list[str]:
        """Every known one, this one first."""
        return self._directory.datacenters()

    def others(self) -> list[str]:
        """The nearest first."""
        others = self.names()[1:]
        if self._wan is None or not others:
            return others
        return nearest_datacenters(others, self._wan.coordinate(), self.coordinates())

    def is_known(self, datacenter: str) -> bool:
        """Whether any server of another one is known."""
        return self._directory.has_datacenter(datacenter)

    def servers_in(self, datacenter: str) -> list[ServerInfo]:
        """The servers of a datacenter that have not left; failed ones will come back."""
        if datacenter != self.own:
            return self._directory.servers_in(datacenter)
        known = servers_by_id(self._lan.members(), datacenter).values()
        return [info for info in known if info.status is not MemberStatus.LEFT]

    def coordinates(self) -> list[DatacenterMap]:
        """Where the servers of each datacenter are in the WAN pool, as far as they have told."""
        if self._wan is None:
            return []
        found: dict[str, list[Coordinate]] = {}
        for member in self._wan.members():
            coordinate = self._wan.cached_coordinate(member.name)
            name, _, datacenter = member.name.rpartition(".")
            if coordinate is not None and member.status is MemberStatus.ALIVE:
                found.setdefault(datacenter, []).append(Coordinate(node=name, coord=coordinate))
        return [
            DatacenterMap(datacenter=datacenter, area_id="wan", coordinates=tuple(rows))
            for datacenter, rows in sorted(found.items())
        ]
