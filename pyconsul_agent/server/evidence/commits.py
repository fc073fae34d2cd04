"""Checks that the leader can still commit, and counts leader changes."""

from __future__ import annotations

from collections import deque

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.ticks import next_tick
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.telemetry.stopwatch import Stopwatch

IDLE_S = 10.0
"""The idle time after which the leader commits a barrier to check that commits still work."""
ELECTIONS_WINDOW_S = 600.0
LEADER_STABLE_S = 60.0
"""How long a leader must remain stable before earlier elections stop counting as recent."""
ELECTIONS_KEPT = 64


class CommitProbe:
    """Times commits on the leader, and commits a barrier when the cluster is idle.

    Under load it writes nothing: it picks the newest entry and samples until that entry is applied. In an idle cluster
    the barrier makes every server write to its log, so a hung disk shows before the next real write. A barrier changes
    no table, so it wakes no watcher and adds no row to the journal. Consul servers apply it too.
    """

    def __init__(self, raft: RaftNode, clock: Clock, log: Log, *, has_disk: bool) -> None:
        self._raft = raft
        self._now = clock.monotonic
        self._log = log
        self._has_disk = has_disk
        self._barrier_tasks = TaskOwner(log)
        self.stopwatch = Stopwatch()
        """Measures commit latency during the current leadership term."""
        self._term = 0
        self._awaited_index = 0
        self._last_seen_pending_at = 0.0
        """The time of the last sample that found the awaited entry still unapplied."""
        self._applied_index = 0
        self._committed_at = 0.0
        self._election_times: deque[float] = deque(maxlen=ELECTIONS_KEPT)

    def recent_elections(self) -> int:
        """Return the number of unplanned elections within `ELECTIONS_WINDOW_S`, or 0 if the leader is stable."""
        now = self._now()
        if not self._election_times or now - self._election_times[-1] >= LEADER_STABLE_S:
            return 0
        return sum(now - elected_at < ELECTIONS_WINDOW_S for elected_at in self._election_times)

    async def run(self) -> None:
        """Sample commit progress periodically, until cancelled."""
        try:
            while True:
                self._note_election()
                if self._raft.is_leader:
                    self._sample()
                await next_tick()
        finally:
            await self._barrier_tasks.close()

    def _note_election(self) -> None:
        if self._raft.leader_id and self._raft.term != self._term:
            was_planned = self._raft.is_handover_term and self._raft.term == self._term + 1
            if self._term and not was_planned:
                self._election_times.append(self._now())
            self._term = self._raft.term
            self.stopwatch = Stopwatch()

    def _sample(self) -> None:
        raft = self._raft
        stopwatch = self.stopwatch
        now = self._now()
        has_committed = raft.applied_index != self._applied_index
        if has_committed:
            self._applied_index = raft.applied_index
            self._committed_at = now
        if stopwatch.is_running:
            if raft.applied_index < self._awaited_index:
                self._last_seen_pending_at = now
                return
            # A lower bound, so that the sampling interval never counts as slowness.
            stopwatch.stop(self._last_seen_pending_at)
        if raft.applied_index < raft.last_index:
            self._await_entry(raft.last_index, now)
        elif self._has_disk and (stopwatch.was_slow or now - self._committed_at >= IDLE_S):
            if not self._barrier_tasks:
                self._await_entry(raft.last_index + 1, now)
                self._barrier_tasks.start(self._commit_barrier(), "commit probe")
        elif has_committed:
            # Entries were appended and committed between two samples.
            stopwatch.start(now)
            stopwatch.stop(now)

    def _await_entry(self, index: int, now: float) -> None:
        self._awaited_index = index
        self._last_seen_pending_at = now
        self.stopwatch.start(now)

    async def _commit_barrier(self) -> None:
        try:
            await self._raft.barrier()
        except ConsulError as error:
            # A leader refuses entries during a transfer. The next sample then has nothing to wait for, and tries again.
            self._awaited_index = min(self._awaited_index, self._raft.last_index)
            self._log.debug("the commit probe failed", error=str(error))
