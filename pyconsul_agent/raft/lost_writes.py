"""Detects that the cluster has lost committed entries (docs/internals/raft.md#lost-writes).

Raft guarantees that every leader has every committed entry, provided that disks keep what they have acknowledged. If a
majority of the servers is reverted to older disk images, they elect a leader that lacks the later entries. A server
that was not reverted then has the only copy, and must neither truncate it nor let a snapshot replace it.
"""

from __future__ import annotations

from pyconsul_agent.raft.state import State
from pyconsul_agent.raft.types import LostWrites
from pyconsul_agent.structs.raft import AppendEntriesRequest, InstallSnapshotRequest

CONFLICT_ERROR = "entry conflicts with a committed one"


def should_reject_leader(s: State, request: AppendEntriesRequest | InstallSnapshotRequest) -> bool:
    """Return whether this request, or an earlier one of its term, shows that the leader lacks a committed entry."""
    if s.lost_writes is not None and s.lost_writes.term == request.term:
        return True
    s.lost_writes = None
    commit_index = max(s.commit_index, s.committed_before_start)
    if s.unproven or not any(
        _contradicts_committed(s, commit_index, *position) for position in _leader_positions(request, commit_index)
    ):
        return False
    is_own_cluster = bool(s.log_id) and request.log_id == s.log_id
    s.lost_writes = LostWrites(term=request.term, committed=commit_index, is_own_cluster=is_own_cluster)
    return True


def _leader_positions(
    request: AppendEntriesRequest | InstallSnapshotRequest, commit_index: int
) -> list[tuple[int, int]]:
    """Return the leader's (index, term) pairs that the request reveals. Entries after `commit_index` are omitted."""
    if isinstance(request, InstallSnapshotRequest):
        return [(request.last_log_index, request.last_log_term)]
    previous = request.prev_log_entry
    entries = (request.entries or ())[: max(commit_index - previous, 0)]
    return [(previous, request.prev_log_term), *((entry.index, entry.term) for entry in entries)]


def _contradicts_committed(s: State, commit_index: int, index: int, term: int) -> bool:
    if not 0 < index <= commit_index:
        return False
    own_term = s.log.term(index)
    if own_term is None:
        # The entry was compacted. Terms never decrease along a log, so its term was at most the snapshot's.
        return term > s.log.snapshot_term
    return own_term != term
