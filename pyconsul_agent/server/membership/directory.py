"""Tracks the servers that gossip knows: local ones by raft address and ID, remote ones in the order to try them.

This is pure bookkeeping, driven by member events. It implements `forward.ServerLookup`.
"""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul_agent.capabilities import (
    server_has,
)
from pyconsul_agent.errors import DialError
from pyconsul_agent.primitives.hostport import endpoint, split
from pyconsul_agent.runtime.rpc.pool import ServerAddress
from pyconsul_agent.serf.consul import ServerInfo, parse_server
from pyconsul_agent.structs.member import Member, MemberEventKind, MemberStatus
from pyconsul_agent.structs.raft import Server

ALIVE_STATUSES = (MemberStatus.ALIVE, MemberStatus.LEAVING)


class ServerDirectory:
    """The known servers. `own_name` is this server's node name, which is never returned as a forwarding target."""

    def __init__(self, datacenter: str, own_name: str) -> None:
        self._datacenter = datacenter
        self._own_name = own_name
        self._lan: dict[str, ServerInfo] = {}
        self._wan: dict[str, list[ServerInfo]] = {}
        self._last_seen: dict[str, ServerInfo] = {}
        """Each server in this datacenter as it was last seen alive, by raft ID. The most recent one comes last."""
        self.failed_server_responds: dict[ServerAddress, bool] = {}
        """Whether each of the `failed_remote_servers` responds on its server port. See `wan_probes`."""

    # --- feeding ----------------------------------------------------------------------------------------------

    def handle_lan_event(self, kind: MemberEventKind, member: Member) -> ServerInfo | None:
        """Apply a LAN event. Return the affected server, or None if the member is not a server in this datacenter."""
        info = parse_server(member)
        if info is None or info.datacenter != self._datacenter:
            return None
        if kind in (MemberEventKind.JOIN, MemberEventKind.UPDATE):
            self._lan[info.name] = info
            self._last_seen.pop(info.id, None)
            self._last_seen[info.id] = info
        else:
            self._lan.pop(info.name, None)
            if kind is MemberEventKind.REAP:
                self._last_seen.pop(info.id, None)
        return info

    def handle_wan_event(self, kind: MemberEventKind, member: Member) -> ServerInfo | None:
        """Apply a WAN event. Return the affected server, or None if the member is not a server."""
        info = parse_server(member)
        if info is None:
            return None
        servers = self._wan.setdefault(info.datacenter, [])
        new_servers = [server for server in servers if server.name != info.name]
        if kind in (MemberEventKind.JOIN, MemberEventKind.UPDATE):
            new_servers.append(info)
        elif kind is MemberEventKind.FAILED:
            # A failed server keeps its datacenter known, even if no server there can be called.
            new_servers.append(info)
        self._wan[info.datacenter] = new_servers
        if not new_servers:
            del self._wan[info.datacenter]
        return info

    # --- looking up -------------------------------------------------------------------------------------------

    def server_at(self, raft_address: str) -> ServerAddress | None:
        """Return the server in this datacenter with that raft address, or None if it is unknown or is this server."""
        for info in self._lan.values():
            if info.name != self._own_name and rpc_address(info) == raft_address:
                return _server_address(info)
        return None

    def by_id(self, server_id: str) -> ServerInfo | None:
        """Return the live server in this datacenter with that ID, or None."""
        for info in self._lan.values():
            if info.id == server_id:
                return info
        return None

    def dial_address(self, server: Server) -> tuple[str, int]:
        """Return the address at which raft should dial a peer: the one from gossip, or else the configured one.

        Raises DialError if the configured address is not `ip:port` (peers.json is written by hand).
        """
        matches = [info for info in self._lan.values() if info.id == server.id]
        if matches:
            # If two servers share an ID (a copied data directory), prefer the address that raft knows. The other server
            # has not stored what this peer acknowledged.
            info = next((info for info in matches if rpc_address(info) == server.address), matches[0])
            return info.address, info.port
        host, port = split(server.address)
        if not (port.isascii() and port.isdigit()):
            raise DialError(f"raft address of {server.id} has no port: {server.address}")
        return host, int(port)

    def is_at_address(self, server_id: str, host: str, port: int) -> bool:
        """Return whether the server with that raft ID was last seen alive at this address."""
        info = self._last_seen.get(server_id)
        return info is not None and (info.address, info.port) == (host, port)

    def supports_pre_vote(self, server_id: str) -> bool:
        """Return whether the server with that raft ID supports pre-votes, based on its last known build."""
        info = self._last_seen.get(server_id)
        return info is not None and server_has(info, "pre_votes")

    def is_consul(self, server_id: str, raft_address: str) -> bool | None:
        """Return whether a server last ran HashiCorp's Consul, or None if it is unknown. Consul 1.10 sends no ID."""
        at_address = (info for info in reversed(self._last_seen.values()) if rpc_address(info) == raft_address)
        info = self._last_seen.get(server_id) or next(at_address, None)
        return None if info is None else not info.is_ours

    @property
    def lan_servers(self) -> list[ServerInfo]:
        """The live servers in this datacenter, including this one."""
        return list(self._lan.values())

    def servers_in(self, datacenter: str) -> list[ServerInfo]:
        """Return the servers in another datacenter that have not left."""
        return list(self._wan.get(datacenter, ()))

    def has_datacenter(self, datacenter: str) -> bool:
        """Return whether any server in the datacenter is known."""
        return datacenter in self._wan

    def datacenters(self) -> list[str]:
        """Return the names of all known datacenters, this one first."""
        remote_names = sorted(name for name in self._wan if name != self._datacenter)
        return [self._datacenter, *remote_names]

    def routes(self, datacenter: str) -> list[ServerAddress]:
        """Return the datacenter's other servers in the order to try them: live ones, then failed ones that respond."""
        own_identity = (self._own_name, self._datacenter)
        servers = [info for info in self._wan.get(datacenter, ()) if (info.short_name, datacenter) != own_identity]
        live_servers = [_server_address(info) for info in servers if info.status in ALIVE_STATUSES]
        failed_servers = [_server_address(info) for info in servers if info.status not in ALIVE_STATUSES]
        return live_servers + [server for server in failed_servers if self.failed_server_responds.get(server)]

    def failed_remote_servers(self) -> list[ServerAddress]:
        """Return the servers of other datacenters that gossip has failed."""
        return [
            _server_address(info)
            for servers in self._wan.values()
            for info in servers
            if info.datacenter != self._datacenter and info.status not in ALIVE_STATUSES
        ]

    def failed(self, server: ServerAddress) -> None:
        """Move a server to the end of its datacenter's list after a failed call, so that another is tried next."""
        servers = self._wan.get(server.datacenter, [])
        for position, info in enumerate(servers):
            if info.name == server.name:
                servers.append(servers.pop(position))
                return


def rpc_address(info: ServerInfo) -> str:
    """Return a server's RPC address as `ip:port`, in the format that raft uses."""
    return endpoint(info.address, info.port)


def _server_address(info: ServerInfo) -> ServerAddress:
    return ServerAddress(info.name, info.address, info.port, info.datacenter)


def datacenter_servers(members: Iterable[Member], datacenter: str) -> list[tuple[Member, ServerInfo]]:
    """Return the members that are servers in the datacenter, regardless of their status."""
    parsed_members = ((member, parse_server(member)) for member in members)
    return [(member, info) for member, info in parsed_members if info is not None and info.datacenter == datacenter]


def servers_by_id(members: Iterable[Member], datacenter: str) -> dict[str, ServerInfo]:
    """Return a datacenter's servers by raft ID. If two names share an ID (a renamed server), the live one wins."""
    servers: dict[str, ServerInfo] = {}
    for _, info in datacenter_servers(members, datacenter):
        if info.id and (info.id not in servers or info.status in ALIVE_STATUSES):
            servers[info.id] = info
    return servers
