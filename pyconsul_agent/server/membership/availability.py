"""Keeps callers away from a server that cannot serve them, and notifies a leader whose port is unreachable."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.ticks import next_tick
from pyconsul_agent.lock_deadlines import LockDeadlines
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.runtime.rpc.leader_contact import LeaderContact
from pyconsul_agent.runtime.rpc.pool import ServerAddress
from pyconsul_agent.server.core import Core
from pyconsul_agent.structs.methods import STATUS_LEADER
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
        with core.pool.expecting_reply(leader):
            return await core.pool.call(leader, STATUS_LEADER, DCSpecificRequest(datacenter=config.datacenter))

    search_s = LockDeadlines(config.hold_timeout_s, config.raft_multiplier).follower_search_s
    return LeaderContact(lambda: [raft.leader_address], ask_leader, search_s, core.log)


class LeaderPortWatch:
    """Checks that this follower can forward calls to the leader, and reports through raft if it cannot."""

    def __init__(self, core: Core, contact: LeaderContact[str]) -> None:
        self._core = core
        self._contact = contact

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
                reached_at = now()
                reported_id = ""
            if leader is None:
                reached_at = now()
                reported_id = ""
            elif await self._is_reachable(leader):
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
        """Ping the leader on the forwarding connection, then on a new one in case the first is congested or dead.

        A response confirms the contact, unless the forwarding connection is silent. The queries of locks wait on that
        connection, so they must fail in time if the pool has not replaced it by then.
        """
        pool = self._core.pool
        started_at = self._core.env.clock.monotonic()
        if await pool.responds(leader, PING_TIMEOUT_S):
            self._contact.confirm()
            return True
        is_reachable = await pool.responds_on_new_connection(leader, PING_TIMEOUT_S)
        if is_reachable and not pool.is_silent(leader, since=started_at):
            self._contact.confirm()
        return is_reachable
