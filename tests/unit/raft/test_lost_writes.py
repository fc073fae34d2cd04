"""A follower keeps its committed entries when a leader lacks them."""

import pytest

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft.lost_writes import CONFLICT_ERROR
from tests.unit.raft.core_support import RaftHarness, append, snapshot

LOG_ID = b"ours"


def follower(*, commit):
    """Return a server with the entries 2 to 5 of term 2."""
    node = RaftHarness()
    assert node.ask(append(2, (1, 1), [(index, 2) for index in range(2, 6)], commit, log_id=LOG_ID)).success
    return node


CONTRADICTIONS = {
    "an entry": append(3, (2, 2), [(3, 3)], log_id=LOG_ID),
    "the previous entry": append(3, (4, 3), log_id=LOG_ID),
    "a snapshot": replace(snapshot(4, term=3), log_id=LOG_ID),
}


@pytest.mark.parametrize("evidence", CONTRADICTIONS)
def test_committed_entry_conflict_blocks_replication_from_that_leader(evidence):
    node = follower(commit=4)
    assert node.ask(CONTRADICTIONS[evidence]).error == CONFLICT_ERROR
    assert node.raft.lost_writes.is_own_cluster
    assert node.ask(snapshot(100, term=3)).error == CONFLICT_ERROR
    assert (node.raft.last_index, node.raft.last_term) == (5, 2)


def test_uncommitted_entry_conflict_is_not_lost_write():
    node = follower(commit=2)
    assert node.ask(CONTRADICTIONS["an entry"]).success
    assert node.raft.lost_writes is None


def test_leader_with_foreign_log_id_cannot_replace_log():
    node = follower(commit=4)
    assert node.ask(append(3, (2, 2), [(3, 3)])).error == CONFLICT_ERROR
    assert not node.raft.lost_writes.is_own_cluster


def test_new_leader_with_committed_entries_clears_lost_writes():
    node = follower(commit=4)
    node.ask(append(3, (2, 2), [(3, 3)]))
    assert node.ask(append(4, (5, 2), [(6, 4)])).success
    assert node.raft.lost_writes is None


def test_committed_entry_conflict_is_detected_after_restart(monkeypatch):
    disk = follower(commit=4).disk
    stored_state = replace(disk.initial(), committed=4)
    monkeypatch.setattr(type(disk), "initial", lambda disk: stored_state)
    assert RaftHarness(disk=disk).ask(CONTRADICTIONS["an entry"]).error == CONFLICT_ERROR
