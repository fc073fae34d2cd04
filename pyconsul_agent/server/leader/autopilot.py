"""Autopilot: evaluates health, promotes stable servers, and removes dead ones (docs/internals/raft.md#autopilot).

This is the driver. The rules are in server_health.py.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Protocol

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import CannotBeSpared, ConsulError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.server.leader.server_health import (
    VOTER,
    LeaderPosition,
    Moment,
    Removals,
    ServerState,
    evaluate_servers,
    promotable_servers,
    removable_servers,
)
from pyconsul_agent.server.membership.directory import servers_by_id
from pyconsul_agent.server.membership.sparing import Voters
from pyconsul_agent.server.protocols import Membership
from pyconsul_agent.state import system
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.structs.methods import STATUS_RAFT_STATS, Empty
from pyconsul_agent.structs.operator import AUTOPILOT_DEFAULTS, AutopilotConfig, RaftStats
from pyconsul_agent.structs.raft import Configuration, Suffrage
from pyconsul_agent.wire.netrpc import strip_error_prefixes

STATE_INTERVAL_S = 2.0
DEADLINE_EXCEEDED = "context deadline exceeded"
"""Go's error text for a call that timed out."""
REMOVAL_INTERVAL_S = 10.0
FOREIGN_LOG_MESSAGE = "it has the log of another cluster"
VOTERS_MIN = 3


class LeaderLog(Protocol):
    """The leader's own log."""

    @property
    def last_term(self) -> int: ...
    @property
    def last_index(self) -> int: ...

    def foreign_servers(self) -> Sequence[str]:
        """Return the IDs of the servers that have the log of another cluster."""

    def is_replica(self, server_id: str) -> bool:
        """Return whether that server follows the leader, and has a complete log that matches the leader's."""


class Autopilot:
    """Runs autopilot while this server is the leader."""

    def __init__(
        self,
        raft: LeaderLog,
        membership: Membership,
        pool: RPCPool,
        clock: Clock,
        log: Log,
        *,
        datacenter: str,
        own_stats: Callable[[], RaftStats],
        own_id: str,
        members: Callable[[], Sequence[Member]],
        force_leave: Callable[[str], Awaitable[None]],
        config: Callable[[], AutopilotConfig],
        has_sessions: Callable[[str], bool] = lambda node: False,
    ) -> None:
        """Create the autopilot.

        `has_sessions` returns whether a node has sessions that outlive its failure (see `session_ttl`).
        """
        self._raft = raft
        self._membership = membership
        self._pool = pool
        self._clock = clock
        self._log = log
        self._datacenter = datacenter
        self._own_stats = own_stats
        self._own_id = own_id
        self._members = members
        self._force_leave = force_leave
        self._config = config
        self._has_sessions = has_sessions
        self._server_states: dict[str, ServerState] = {}
        self._server_errors: dict[str, str] = {}
        self._leaver_ids: list[str] = []
        self._running_since = 0.0
        self._wake = asyncio.Event()
        self.on_evaluated: Callable[[], None] = lambda: None
        """Called when `server_states` has a new evaluation."""

    @property
    def server_states(self) -> Mapping[str, ServerState]:
        """The latest evaluation by server ID. Empty while this server is not the leader."""
        return self._server_states

    def server_added(self) -> None:
        """Schedule an early check for dead servers, because a server has joined."""
        self._wake.set()

    def voters(self) -> Voters:
        """Return what this server knows about the voters. It need not be the leader."""
        known_servers = servers_by_id(self._members(), self._datacenter)
        return Voters(self._membership.configuration()[0], known_servers, self._config())

    async def remove_departed(self, server_id: str) -> None:
        """Remove a server that has left, after a dead voter that would cost the quorum. Raises CannotBeSpared."""
        await self._make_dispensable(server_id)
        await self._membership.remove_server(server_id)

    async def _make_dispensable(self, server_id: str) -> None:
        """Remove the dead voter, if any, that keeps the others from having a quorum without this server."""
        current = self.voters()
        living_ids = [self._own_id, *filter(self._raft.is_replica, (peer.id for peer in current.staying(server_id)))]
        try:
            obstacle = current.obstacle(server_id, living_ids)
        except CannotBeSpared:
            return  # no removal would help. The server's own check, or Raft, refuses to go on
        if obstacle is not None:
            self._log.warn("removing a dead server from raft, because another one leaves", address=obstacle.address)
            await self._membership.remove_server(obstacle.id)

    async def run(self) -> None:
        """Evaluate and promote servers every 2 s, and remove dead ones every 10 s and after an addition or promotion.

        compat: Consul promotes every 10 s. Here, a server that returns after leaving can soon cover for others.
        """
        self._server_states = {}
        self._running_since = self._clock.monotonic()
        next_removal_at = self._running_since + REMOVAL_INTERVAL_S
        try:
            while True:
                await self._try_change(partial(self._promote, await self._update_server_states()))
                for server_id in self._leaver_ids:
                    await self._try_change(partial(self._make_dispensable, server_id))
                now = self._clock.monotonic()
                if now >= next_removal_at or self._wake.is_set():
                    self._wake.clear()
                    next_removal_at = now + REMOVAL_INTERVAL_S if now >= next_removal_at else next_removal_at
                    await self._try_change(self._remove_dead)
                await sleep(STATE_INTERVAL_S)
        finally:
            self._server_states = {}

    async def _update_server_states(self) -> dict[str, ServerInfo]:
        """Poll all servers and update their states. Returns those that responded, by ID."""
        configuration, _ = self._membership.configuration()
        known_servers = servers_by_id(self._members(), self._datacenter)
        server_ids = [server.id for server in configuration.servers or () if server.id in known_servers]
        leader = LeaderPosition(self._own_id, self._raft.last_term, self._raft.last_index)
        self._server_errors = {}
        responses = await asyncio.gather(*(self._fetch_stats(known_servers[server_id]) for server_id in server_ids))
        stats_by_id = {id_: stats for id_, stats in zip(server_ids, responses, strict=True) if stats is not None}
        self._leaver_ids = [
            id_ for id_, stats in stats_by_id.items() if stats.evidence and stats.evidence.wants_to_leave
        ]
        config = self._config()
        old_states = self._server_states
        self._server_states = evaluate_servers(
            configuration, known_servers, stats_by_id, leader, config, self._now(), old_states, self._server_errors
        )
        self.on_evaluated()
        return {server_id: known_servers[server_id] for server_id in stats_by_id}

    def _now(self) -> Moment:
        return Moment(self._clock.monotonic(), self._clock.wall_ns())

    async def _fetch_stats(self, info: ServerInfo) -> RaftStats | None:
        if info.id == self._own_id:
            return self._own_stats()
        if info.status not in (MemberStatus.ALIVE, MemberStatus.LEAVING):
            return None
        if info.id in self._raft.foreign_servers():
            self._server_errors[info.id] = (
                FOREIGN_LOG_MESSAGE  # its indexes may look current, but refer to a different log
            )
            return None
        try:
            async with timeout(STATE_INTERVAL_S):
                server = ServerAddress(info.name, info.address, info.port, info.datacenter)
                return await self._pool.call(server, STATUS_RAFT_STATS, Empty())
        except (ConsulError, TimeoutError) as error:
            error_text = str(error) or DEADLINE_EXCEEDED
            self._server_errors[info.id] = strip_error_prefixes(str(error)) or f"no response in {STATE_INTERVAL_S:g} s"
            self._log.warn("Error getting server health from server", server=info.name, error=error_text)
            return None

    async def _try_change(self, change: Callable[[], Awaitable[None]]) -> None:
        try:
            await change()
        except ConsulError as error:
            self._log.warn("autopilot could not change the configuration", error=str(error))

    async def _promote(self, responders: Mapping[str, ServerInfo]) -> None:
        """Promote only servers that respond right now, because an unresponsive new voter can cost the quorum.

        A new vote counts immediately. The stored state is not recent enough, as a round takes as long as its slowest
        server.
        """
        now = self._clock.monotonic()
        for server_id in promotable_servers(self._server_states.values(), self._config(), now, self._running_since):
            if server_id not in responders or await self._fetch_stats(responders[server_id]) is None:
                continue
            if not self._raft.is_replica(server_id):
                continue
            server = self._server_states[server_id]
            self._log.info("Promoting server", id=server_id, address=server.address, name=server.name)
            await self._membership.add_voter(server_id, server.address)
            self._server_states[server_id] = replace(server, role=VOTER)
            self._wake.set()  # with a dead voter present, the promotion has only raised the quorum

    async def _quorum_responds(self) -> bool:
        """Return whether a majority of the voters responds right now.

        If not, a removal could not be committed. It would still take effect immediately, and the removed server could
        then no longer restore the quorum by returning.
        """
        configuration, _ = self._membership.configuration()
        known_servers = servers_by_id(self._members(), self._datacenter)
        voters = [server.id for server in configuration.servers or () if server.suffrage == Suffrage.VOTER]
        responses = await asyncio.gather(
            *(self._fetch_stats(known_servers[voter]) for voter in voters if voter in known_servers)
        )
        return 2 * sum(response is not None for response in responses) > len(voters)

    async def _remove_dead(self) -> None:
        configuration, _ = self._membership.configuration()
        known_servers = servers_by_id(self._members(), self._datacenter)
        if self._removable_servers(configuration, known_servers) != Removals():
            if not await self._quorum_responds():
                return
            configuration, _ = self._membership.configuration()
            known_servers = servers_by_id(self._members(), self._datacenter)
        dead_servers = self._removable_servers(configuration, known_servers)
        peers = {server.id for server in configuration.servers or ()}
        ids = {info.name: server_id for server_id, info in known_servers.items()}
        for name in dead_servers.failed_names:
            await self._remove_failed(name, ids[name])
        for server_id in dead_servers.stale_ids:
            if server_id != self._own_id:
                self._log.info("Attempting removal of stale raft server", id=server_id)
                await self._membership.remove_server(server_id)
        if self._config().cleanup_dead_servers:
            for server_id, info in known_servers.items():
                if server_id not in peers and self._has_failed(server_id) and not self._has_sessions(info.name):
                    await self._remove_failed(info.name, server_id)

    def _removable_servers(self, configuration: Configuration, known_servers: Mapping[str, ServerInfo]) -> Removals:
        dead_servers = removable_servers(configuration, known_servers, self._config())
        return quorum_reducing_removals(dead_servers, configuration, known_servers)

    async def _remove_failed(self, name: str, server_id: str) -> None:
        """Mark a server as `left`, removing it from raft and the catalog, or only from raft if it has lasting sessions.

        compat: Consul always marks it as `left`, which invalidates its sessions before their TTL.
        """
        if not self._has_sessions(name):
            self._log.info("Attempting removal of failed server node", name=name)
            await self._force_leave(name)
        elif self._has_failed(server_id):
            self._log.info(
                "Removing failed server from raft; its node stays in the catalog while it has sessions", name=name
            )
            await self._membership.remove_server(server_id)

    def _has_failed(self, server_id: str) -> bool:
        """Return whether gossip reports the server as failed now. It may return while another one is being removed."""
        info = servers_by_id(self._members(), self._datacenter).get(server_id)
        return info is not None and info.status is MemberStatus.FAILED


def quorum_reducing_removals(
    dead_servers: Removals, configuration: Configuration, known_servers: Mapping[str, ServerInfo]
) -> Removals:
    """Return `dead_servers` without the voters whose removal would not make the quorum smaller.

    The quorum is two whether there are two voters or three. If a dead third server keeps its vote, it can return with
    its data and form a quorum with either of the others. Voters are therefore removed only down to an odd number, and
    never below three.

    compat: Consul removes every dead voter while a majority remains.
    """
    voters = {server.id for server in configuration.servers or () if server.suffrage == Suffrage.VOTER}
    ids = {info.name: server_id for server_id, info in known_servers.items()}
    dead_voters = [
        server_id
        for server_id in (*dead_servers.stale_ids, *(ids[name] for name in dead_servers.failed_names))
        if server_id in voters
    ]
    remaining_count = max(len(voters) - len(dead_voters), VOTERS_MIN)
    if remaining_count % 2 == 0:
        remaining_count += 1
    retained_ids = dead_voters[max(len(voters) - remaining_count, 0) :]
    return Removals(
        stale_ids=tuple(server_id for server_id in dead_servers.stale_ids if server_id not in retained_ids),
        failed_names=tuple(name for name in dead_servers.failed_names if ids[name] not in retained_ids),
    )


def autopilot_config(store: Store) -> AutopilotConfig:
    """Return the stored configuration, or the defaults if there is none yet."""
    _, config = system.autopilot_config(store, WatchSet())
    return config or AUTOPILOT_DEFAULTS
