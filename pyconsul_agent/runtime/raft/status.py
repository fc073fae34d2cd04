"""The status of a running raft node (leader, term, indexes, configuration), and subscriptions to its changes."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from pyconsul_agent.env.base import Clock
from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.core import Raft
from pyconsul_agent.raft.types import Role, VoteRejection
from pyconsul_agent.runtime.raft.apply import Applier
from pyconsul_agent.runtime.raft.disk import Persister
from pyconsul_agent.runtime.raft.leader_watch import LeadershipWatch
from pyconsul_agent.runtime.raft.peers import Peers
from pyconsul_agent.runtime.raft.stats import format_last_contact, raft_stats
from pyconsul_agent.runtime.raft.storage import RaftStorage
from pyconsul_agent.structs.base import seconds, unix_ns
from pyconsul_agent.structs.observations import LeaderPosition
from pyconsul_agent.structs.operator import RaftStats
from pyconsul_agent.structs.raft import (
    Configuration,
    LogEntry,
    Server,
)

USUAL_LAG_S = 1.0
"""Followers always learn of a commit a little later. A lag below this is not reported as staleness."""


class RaftStatus:
    """The read-only part of `driver.RaftNode`. The node sets the fields below."""

    running: bool
    _config: RaftConfig
    _local_server: Server
    _clock: Clock
    _raft: Raft
    _applier: Applier
    _disk: Persister
    _peers: Peers
    _leadership_watch: LeadershipWatch

    @property
    def is_leader(self) -> bool:
        """Whether this server believes that it is the leader, and has finished restoring its state."""
        return self.running and self._raft.role is Role.LEADER and self._disk.restored.is_set()

    @property
    def leader_address(self) -> str:
        """`ip:port` of the leader, "" when none is known."""
        return self._raft.leader_address if self._is_leader_usable() else ""

    @property
    def leader_id(self) -> str:
        """ID of the leader, "" when none is known."""
        return self._raft.leader_id if self._is_leader_usable() else ""

    def _is_leader_usable(self) -> bool:
        return self.running and (self._raft.role is not Role.LEADER or self._disk.restored.is_set())

    @property
    def last_contact_s(self) -> float | None:
        """How stale this server's state may be, in seconds: 0 on the leader, and None if it never had a leader.

        This is the time since the last contact with the leader, unless heartbeats arrive and entries do not.
        """
        now = self._clock.boottime()
        contact_age_s = self._raft.last_contact(now)
        behind_s = self._raft.behind_s(now)
        return contact_age_s if contact_age_s is None or behind_s < USUAL_LAG_S else max(contact_age_s, behind_s)

    @property
    def behind_s(self) -> float:
        """For how long this follower has been missing entries that the leader has committed, or 0."""
        return self._raft.behind_s(self._clock.boottime())

    @property
    def is_readable(self) -> bool:
        """Whether the state is a committed one. During a restore, it may be the state that is being replaced."""
        return self._disk.restored.is_set() and not (self.running and 0 < self._raft.unproven <= self._applier.index)

    @property
    def settled(self) -> bool:
        """Whether decisions may rest on the state: it is readable, and no restore is about to replace it."""
        return self.is_readable and not (self.running and (self._raft.unproven or self._applier.hidden is not None))

    @property
    def has_caught_up(self) -> bool:
        """Whether this server has caught up with the cluster at least once since startup.

        A replay takes seconds, in which the cluster commits more. At `caught_up_index`, the state is still that old.
        """
        return 0 < self._raft.caught_up_index <= self._applier.idle_index

    @property
    def has_applied_earlier_terms(self) -> bool:
        """Whether this server leads, and has applied everything that its predecessors committed."""
        return 0 < self._raft.committed_term_start <= self._applier.index

    async def wait_applied(self, index: int) -> None:
        """Wait until the entry at `index` has been applied. Raises RaftError if Raft stops."""
        await self._applier.wait_applied(index)

    @property
    def caught_up_index(self) -> int:
        """The cluster's commit index when this server first learned it after its start; 0 until then."""
        return self._raft.caught_up_index

    @property
    def lease_valid(self) -> bool:
        """Whether a default read may be served now (promise P3). Do not yield between this check and the read."""
        return self.running and self._disk.restored.is_set() and self._raft.lease_valid(self._clock.boottime())

    @property
    def is_handover_term(self) -> bool:
        """Whether the current term began with a transfer of leadership."""
        return self._raft.is_handover_term

    @property
    def is_transferring(self) -> bool:
        """Whether this leader is transferring leadership, and therefore rejects proposals."""
        return self.running and self._raft.is_transferring

    @property
    def leader_age_s(self) -> float | None:
        """A lower bound on how long the current term has had its leader, by the wall clocks. None if it is unknown."""
        barrier = self._applier.first_barrier
        if barrier.term != self._raft.term or barrier.appended_at.is_zero:
            return None
        return seconds(self._clock.wall_ns() - unix_ns(barrier.appended_at))

    @property
    def vote_term(self) -> int:
        """The term of this server's last vote."""
        return self._raft.vote_term

    @property
    def term(self) -> int:
        """Current term."""
        return self._raft.term

    @property
    def last_index(self) -> int:
        """The highest index in the log or the latest snapshot."""
        return self._raft.last_index

    def unapplied(self, bytes_max: int) -> list[LogEntry] | None:
        """Return the entries that are not applied yet, or None if a snapshot replaces them or they are too large."""
        return self._raft.entries_after(self.applied_index, bytes_max)

    @property
    def durable_index(self) -> int:
        """Highest index of the log that is on disk."""
        return min(self._disk.stable_index, self._raft.last_index)

    @property
    def last_term(self) -> int:
        """Term of `last_index`."""
        return self._raft.last_term

    @property
    def commit_index(self) -> int:
        """Highest index known to be committed."""
        return self._raft.commit_index

    @property
    def applied_index(self) -> int:
        """Highest index applied to the state machine."""
        return self._applier.index

    @property
    def role(self) -> Role:
        """This server's role in its current term."""
        return self._raft.role

    @property
    def refusals(self) -> Mapping[str, VoteRejection]:
        """The servers that refused us a vote since a leader was last known, by ID."""
        return self._raft.refusals

    @property
    def recovering(self) -> bool:
        """Whether this server is waiting for all surviving servers after a `peers.json` recovery."""
        return self._raft.recovering

    @property
    def is_stray(self) -> bool:
        """Whether this server has yielded to another cluster, and must not serve its own data."""
        return self._raft.is_stray

    @property
    def storage(self) -> RaftStorage:
        """The storage, for a recovery that examines it while there is no leader."""
        return self._disk.storage

    @property
    def has_lost_writes(self) -> bool:
        """Whether this server refuses its leader's entries, because that leader lacks committed ones."""
        return self._raft.lost_writes is not None

    @property
    def log_state(self) -> int:
        """Whether this server's log is known to hold everything that it has acknowledged: a LogState."""
        return self._raft.log_state

    @property
    def write_pending_s(self) -> float:
        """How long the current write to the log has taken so far; 0 if there is none."""
        return self._raft.write_pending_s(self._clock.boottime())

    def foreign_servers(self) -> list[str]:
        """Return the IDs of the servers that were recently found to have the log of another cluster."""
        return self._raft.foreign_servers(self._clock.boottime())

    def is_replica(self, server_id: str) -> bool:
        """Return whether that server follows this leader, and has a complete log that matches the leader's."""
        return self._raft.is_replica(server_id, self._clock.boottime())

    @property
    def dial_errors(self) -> Mapping[str, str]:
        """The error of the last dial for each unreachable peer, by ID."""
        return self._peers.dial_errors

    def configuration(self) -> tuple[Configuration, int]:
        """Return the latest configuration and its index."""
        return self._raft.configuration, self._raft.configuration_index

    def position(self) -> RaftStats:
        """Return how much of the log this server has stored, for the leader's autopilot.

        A leader also includes entries that a quorum has stored ahead of its own disk, because backups wait for that
        index.
        """
        index = max(self.durable_index, self.commit_index) if self.is_leader else self.durable_index
        contact_text = format_last_contact(self._raft.last_contact(self._clock.boottime()), self.is_leader)
        return RaftStats(last_contact=contact_text, last_term=self.last_term, last_index=index)

    def leader_position(self) -> LeaderPosition | None:
        """Return how far this leader has committed, or None if it cannot say that for the whole cluster."""
        raft = self._raft
        if not (self.is_leader and raft.log_id and raft.committed_term_start):
            return None
        return LeaderPosition(
            log_id=raft.log_id.hex(),
            term=raft.term,
            term_start=raft.committed_term_start,
            commit_index=raft.commit_index,
        )

    def stats(self) -> dict[str, str]:
        """Return the Raft section of `consul info`."""
        return raft_stats(self._raft, self._local_server, self._applier, self._config, self._clock.boottime())

    def on_leadership(self, callback: Callable[[bool, int], None]) -> None:
        """Call `callback(is_leader, term)` whenever this server gains or loses leadership."""
        self._leadership_watch.leadership.append(callback)

    def on_jump(self, callback: Callable[[int, bool], None]) -> None:
        """Call `callback(index, at_start)` when a snapshot replaces the state.

        Register right after `start`, without yielding.
        """
        self._applier.on_jump = lambda index: callback(index, not self._disk.restored.is_set())

    def on_empty(self, callback: Callable[[LogEntry], None]) -> None:
        """Call `callback(entry)` for each applied no-op and barrier. Register it at the same point as `on_jump`."""
        self._applier.on_empty = callback

    def on_leader_change(self, callback: Callable[[str, str], None]) -> None:
        """Call `callback(address, id)` whenever the known leader changes or is lost."""
        self._leadership_watch.leader.append(callback)
