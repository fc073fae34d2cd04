"""Keeps callers away from a server that cannot serve them, and notifies a leader whose port is unreachable."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.backoff import backoff_s
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.ticks import next_tick
from pyconsul_agent.env.timeouts import timeout
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.hostport import endpoint
from pyconsul_agent.lock_deadlines import CONTACT_SEARCH_S_MIN, LockDeadlines
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.runtime.rpc.leader_contact import LeaderContact
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.server.core import Core
from pyconsul_agent.structs.methods import STATUS_LEADER, STATUS_PING, Empty
from pyconsul_agent.structs.requests import DCSpecificRequest

STALL_THRESHOLD_S = 5.0
"""How long a follower may wait for its disk or for entries before it forwards stale reads to the leader."""
PING_TIMEOUT_S = 1.5
UNREACHABLE_AFTER_S, UNREACHABLE_AFTER_S_MAX = 3.0, 600.0
"""How long a leader must be unreachable before it is notified.

The time doubles with each consecutive unreachable leader, because the fault is then probably on this server, and
leadership must not keep rotating.
"""


class StateWatch:
    """Detects when this server's state has stopped following the cluster, or belongs to another cluster.

    `disconnect_callers` closes the connections of other agents, whose blocked reads and subscriptions would never be
    woken here. Those agents then switch to another server.
    """

    def __init__(self, raft: RaftNode, log: Log, disconnect_callers: Callable[[], None]) -> None:
        self._raft = raft
        self._log = log
        self._disconnect_callers = disconnect_callers
        self._is_stalled = False

    def is_usable(self) -> bool:
        """Return whether stale reads may use this server's state. Without a leader, old state is better than none."""
        return not (self._is_stalled or self._raft.is_stray)

    async def run(self) -> None:
        """Check the state until cancelled."""
        raft = self._raft
        was_usable = True
        while True:
            await next_tick()
            is_disk_stalled = raft.write_pending_s > STALL_THRESHOLD_S
            is_behind = is_disk_stalled or raft.behind_s > STALL_THRESHOLD_S
            is_stalled = is_behind and bool(raft.leader_address) and not raft.is_leader
            if is_stalled and not self._is_stalled:
                cause = "this server's disk is stalled" if is_disk_stalled else "this server is missing log entries"
                self._log.warn(f"{cause}; the leader serves its stale reads until it recovers")
            self._is_stalled = is_stalled
            if was_usable and not self.is_usable():
                self._disconnect_callers()
            was_usable = self.is_usable()


def make_leader_contact(core: Core) -> LeaderContact[str]:
    """Return a server's check of its contact with the leader.

    Raft is no evidence for that: the leader opens Raft's connections, and a firewall may drop only the follower's.
    """
    raft = core.raft
    config = core.config

    async def ask_leader(address: str) -> str:
        if raft.is_leader:
            return address
        leader = core.directory.server_at(address)
        if leader is None:
            return ""
        return await core.pool.call(leader, STATUS_LEADER, DCSpecificRequest(datacenter=config.datacenter))

    search_s = LockDeadlines(config.hold_timeout_s, config.raft_multiplier).follower_search_s
    return LeaderContact(lambda: [raft.leader_address], ask_leader, search_s, core.log)


class LeaderPortWatch:
    """Checks that this follower can forward calls to the leader, and reports through raft if it cannot."""

    def __init__(self, core: Core, contact: LeaderContact[str]) -> None:
        self._core = core
        self._contact = contact
        self._silent_since: float | None = None
        """When the first of the consecutive pings was sent that the forwarding connection left unanswered."""

    async def run(self) -> None:
        """Ping the leader until cancelled."""
        raft = self._core.raft
        now = self._core.env.clock.monotonic
        watched_id = ""
        reported_id = ""
        reached_at = 0.0
        unreachable_count = 0
        while True:
            await next_tick()
            leader_id = raft.leader_id
            leader = self._leader()
            if leader_id != watched_id:
                if reported_id:
                    unreachable_count += 1
                watched_id = leader_id
                self._silent_since = None
                reached_at = now()
                reported_id = ""
            if leader is None:
                reached_at = now()
                reported_id = ""
            elif await self._is_reachable(leader):
                self._contact.confirm()
                reached_at = now()
                reported_id = ""
                unreachable_count = 0
            elif now() - reached_at >= backoff_s(unreachable_count, UNREACHABLE_AFTER_S, UNREACHABLE_AFTER_S_MAX):
                reported_id = leader_id
            raft.leader_unreachable(reported_id)

    def _leader(self) -> ServerAddress | None:
        """Return the leader if it is another pyconsul server. A Consul server would ignore the report."""
        raft = self._core.raft
        directory = self._core.directory
        info = directory.by_id(raft.leader_id)
        return directory.server_at(raft.leader_address) if info is not None and info.is_ours else None

    async def _is_reachable(self, leader: ServerAddress) -> bool:
        """Ping the leader on the forwarding connection, then on a new one in case the first is merely congested."""
        core = self._core
        now = core.env.clock.monotonic
        if self._silent_since is None:
            self._silent_since = now()
        if await self._ping_leader(core.pool, leader):
            self._silent_since = None
            return True
        new_pool = RPCPool(core.dialer, core.env.clock, core.log.named("pool"))
        try:
            is_reachable = await self._ping_leader(new_pool, leader)
        finally:
            await new_pool.close()
        # Only the old connection is dead, as after a firewall lost its state. The queries on it must be sent again,
        # or they would hang while the contact counts as confirmed.
        if is_reachable and now() - self._silent_since >= CONTACT_SEARCH_S_MIN:
            self._silent_since = None
            core.pool.abort_if_silent(endpoint(leader.host, leader.port))
        return is_reachable

    async def _ping_leader(self, pool: RPCPool, leader: ServerAddress) -> bool:
        try:
            async with timeout(PING_TIMEOUT_S):
                await pool.call(leader, STATUS_PING, Empty())
        except (ConsulError, TimeoutError) as error:
            self._core.log.debug("the leader did not respond to a ping", server=leader.name, error=str(error))
            return False
        return True
