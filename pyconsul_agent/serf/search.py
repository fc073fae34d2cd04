"""Plans the search for servers that an agent knew earlier but can no longer see.

See docs/internals/reliability.md#one-cluster.

This module does no I/O. The driver (runtime/gossip/search.py) dials, sends queries and persists the known servers.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.serf.consul import parse_server
from pyconsul_agent.structs.member import Member, MemberEvent, MemberEventKind, MemberStatus
from pyconsul_agent.wire.known_servers import KnownServer, KnownServers

SERVERS_MAX = 64
"""The maximum number of remembered servers. The least recently seen server is evicted first."""
PAUSE_MIN_S, PAUSE_MAX_S = 0.5, 10.0
PAUSE_GROWTH = 1.5
STARTUP_SEARCH_S = 600.0
"""How long after startup a server with a leader keeps searching. Servers still missing then are considered gone."""


class Round(Record):
    """One round of the search: try `addresses` (`ip:port` of possible pool members), then wait for `pause_s`."""

    missing: tuple[KnownServer, ...]
    addresses: tuple[str, ...]
    pause_s: float
    is_stranded: bool = False
    """Whether this agent has no leader, so a configured address may lead to a server that it has never seen."""


class SearchPlanner:
    """Plans the rounds of one agent's search in its LAN pool. A client that has a server does not search for more."""

    def __init__(
        self, own_id: str, datacenter: str, known_servers: KnownServers, now: float, *, is_server: bool
    ) -> None:
        self._own_id = own_id
        self._datacenter = datacenter
        self._is_server = is_server
        self._servers = BoundedCache[str, KnownServer](SERVERS_MAX)
        self._servers.update((server.id, server) for server in known_servers.servers[-SERVERS_MAX:])
        self._has_left = known_servers.left
        self._deadline = now + STARTUP_SEARCH_S
        self._pause_s = PAUSE_MIN_S

    @property
    def saved_state(self) -> KnownServers:
        """The state to save for the next start."""
        return KnownServers(tuple(self._servers.values()), self._has_left)

    def leave(self, *, returns: bool) -> None:
        """Record a deliberate leave. Unless the agent `returns`, it will not search after its next start."""
        self._has_left = not returns

    def member_event(self, event: MemberEvent) -> bool:
        """Remember new servers and forget those that are permanently gone. Return whether to search soon."""
        server_id = event.member.tags.get("id", "")
        if server_id == self._own_id:
            return False
        if event.kind in (MemberEventKind.JOIN, MemberEventKind.UPDATE):
            self._has_left = False  # an agent that sees other members has not left the pool
            return self._record_server(event.member)
        if event.kind is MemberEventKind.REAP:
            self._servers.pop(server_id, None)
        return event.kind is MemberEventKind.FAILED and server_id in self._servers

    def _record_server(self, member: Member) -> bool:
        info = parse_server(member)
        if info is None or not info.id or info.datacenter != self._datacenter:
            return False
        row = KnownServer(info.id, info.name, endpoint(member.address, member.port))
        if self._servers.get(info.id) == row:
            return False
        self._servers.put(info.id, row)
        return True

    def plan_round(self, members: Sequence[Member], now: float, *, is_settled: bool) -> Round:
        """Plan a round for the servers missing from `members`.

        `is_settled` means that a leader is known or, on a client agent, that a server is known.
        """
        if is_settled and now > self._deadline:
            member_ids = {member.tags.get("id") for member in members}
            for server_id in self._servers.keys() - member_ids:
                del self._servers[server_id]
        missing = self._missing_servers(members)
        if not missing:
            # Remember our own address too, since another agent may have it after the next start. While servers are
            # missing, our previous address is more useful.
            for member in members:
                if member.tags.get("id") == self._own_id:
                    self._record_server(member)
        is_stranded = not is_settled
        if not missing or self._has_left or (is_settled and (now > self._deadline or not self._is_server)):
            if is_stranded:
                return Round((), (), self._next_pause(), is_stranded)
            self._pause_s = PAUSE_MIN_S
            return Round((), (), PAUSE_MAX_S)
        alive_addresses = {
            endpoint(member.address, member.port) for member in members if member.status is MemberStatus.ALIVE
        }
        addresses = dict.fromkeys(
            server.address for server in self._servers.values() if server.address not in alive_addresses
        )
        return Round(missing, tuple(addresses), self._next_pause(), is_stranded)

    def _next_pause(self) -> float:
        pause_s, self._pause_s = self._pause_s, min(self._pause_s * PAUSE_GROWTH, PAUSE_MAX_S)
        return pause_s

    def _missing_servers(self, members: Sequence[Member]) -> tuple[KnownServer, ...]:
        """Return the known servers that are absent or failed. A server that was seen leaving is not missing."""
        present_ids = {member.tags.get("id") for member in members if member.status is not MemberStatus.FAILED}
        return tuple(server for server in self._servers.values() if server.id not in present_ids)
