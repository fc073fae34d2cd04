"""Log compaction after a snapshot, and the restore of a user's snapshot (docs/internals/raft.md section 7).

`follower` receives a leader's snapshot, and `replication` sends ours.

A restored snapshot is placed at an index R beyond our log, in our term. The protocol treats it as an entry that can
only be replicated as a snapshot. In elections, a server that has it counts (R, term) as the end of its log. It is
committed when a quorum has it, and `State.unproven` is R until then.

Like any uncommitted entry it can be lost: if the leader fails first, a server that never saw it may be elected. So the
leader, and every pyconsul follower that receives the snapshot flagged as unproven, durably keeps the previous log and
snapshot together with a marker. The marker is removed when a leader's commit index passes R (`settle`). If a leader of
a later term shows that its log lacks (R, term), the snapshot is removed instead and the server returns to its previous
state (`revert`). A crash at any point therefore leaves either the old state or the new one.
"""

from __future__ import annotations

from pyconsul_agent.errors import LeadershipLost, NotLeader, RestoredWhileCommitting
from pyconsul_agent.raft import lease, membership
from pyconsul_agent.raft.log import Log
from pyconsul_agent.raft.state import State
from pyconsul_agent.raft.types import InitialState, Role
from pyconsul_agent.structs.raft import SnapshotMeta


def on_snapshot_taken(s: State, meta: SnapshotMeta, keep_after: int = 0) -> None:
    """Compact the log after a snapshot is durable, keeping `trailing_logs` entries for slow followers.

    Entries up to `keep_after` are not kept for them, because the later ones are large enough.
    """
    if meta.index == s.log.snapshot_index:
        s.snapshot = meta  # it replaces a snapshot whose files were deleted
    if meta.index <= s.log.snapshot_index:
        return  # a newer snapshot was installed while this one was being written
    assert meta.index <= s.applying_index, (meta.index, s.applying_index)
    assert s.log.term(meta.index) == meta.term, (meta.index, meta.term)
    s.snapshot = meta
    s.log.snapshot_index, s.log.snapshot_term = meta.index, meta.term
    s.log.compact(min(meta.index, max(s.log.last - s.config.trailing_logs, keep_after), s.log.stable))


def begin_restore(s: State) -> SnapshotMeta:
    """Start a restore, and return the snapshot's metadata: the lowest usable index, our term and our configuration."""
    if s.role is not Role.LEADER or s.transfer is not None or not lease.own_entry_committed(s):
        raise NotLeader()
    if s.restoring:
        raise RestoredWhileCommitting()
    membership.check_restart_allowed(s)
    s.restoring = True
    return SnapshotMeta(
        index=s.log.last + 1,
        term=s.term,
        configuration=s.latest,
        configuration_index=s.latest_index,
    )


def finish_restore(s: State, meta: SnapshotMeta | None) -> bool:
    """Finish a restore by emptying the log, so that followers need the snapshot. Return False if it was aborted."""
    if not s.restoring or s.role is not Role.LEADER:
        return False
    s.restoring = False
    if meta is None:
        return False
    assert meta.index > s.log.last and meta.term == s.term, (meta.index, s.log.last)
    for proposal in s.tickets:
        s.answer(proposal.ticket, proposal.index, RestoredWhileCommitting())
    s.tickets.clear()
    s.tickets_bytes = 0
    s.log.reset(meta.index, meta.term)
    s.snapshot = meta
    s.commit_index = s.applying_index = s.unproven = meta.index
    return True


def load(s: State, initial: InitialState) -> None:
    """Initialize the snapshot, configurations and commit index from the stored state."""
    snapshot = initial.snapshot
    s.snapshot = snapshot
    s.configurations = []
    s.commit_index = s.applying_index = s.unproven = 0
    s.committed_before_start = min(initial.committed, s.log.last)
    if snapshot is not None:
        s.configurations.append((snapshot.configuration_index, snapshot.configuration))
        s.commit_index = s.applying_index = snapshot.index
        s.unproven = snapshot.index if initial.unproven else 0
    for index, configuration in initial.configurations:
        if index > s.latest_index and index <= s.log.last:
            s.configurations.append((index, configuration))
    membership.on_commit(s)


def on_restore_reverted(s: State, initial_state: InitialState, applied_index: int) -> None:
    """Reload the state from `initial_state`, after storage has discarded the restored snapshot."""
    s.reverting = s.revert_dispatched = s.settle = False
    restore_index = s.unproven
    s.log = Log(s.config, initial_state, s.log.reader)
    load(s, initial_state)
    s.commit_index = s.applying_index = max(s.commit_index, applied_index)
    membership.on_commit(s)
    for proposal in s.tickets:
        s.answer(proposal.ticket, proposal.index, LeadershipLost())
    s.tickets.clear()
    s.tickets_bytes = 0
    s.event("raft_restore_undone", index=restore_index, last_index=s.log.last)
