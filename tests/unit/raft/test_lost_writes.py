"""A follower keeps its committed entries when a leader lacks them."""

import pytest

from pyconsul_agent.raft.lost_writes import CONFLICT_ERROR
from pyconsul_agent.record import replace
from tests.unit.raft.core_support import One, append, snapshot

LOG_ID = b"ours"


def follower(*, commit):
    """Return a server with the entries 2 to 5 of term 2."""
    one = One()
    assert one.ask(append(2, (1, 1), [(index, 2) for index in range(2, 6)], commit, log_id=LOG_ID)).success
    return one


CONTRADICTIONS = {
    "an entry": append(3, (2, 2), [(3, 3)], log_id=LOG_ID),
    "the previous entry": append(3, (4, 3), log_id=LOG_ID),
    "a snapshot": replace(snapshot(4, term=3), log_id=LOG_ID),
}


@pytest.mark.parametrize("evidence", CONTRADICTIONS)
def test_committed_entry_conflict_blocks_replication_from_that_leader(evidence):
    one = follower(commit=4)
    assert one.ask(CONTRADICTIONS[evidence]).error == CONFLICT_ERROR
    assert one.raft.lost_writes.is_own_cluster
    assert one.ask(snapshot(100, term=3)).error == CONFLICT_ERROR
    assert (one.raft.last_index, one.raft.last_term) == (5, 2)


def test_uncommitted_entry_conflict_is_not_lost_write():
    one = follower(commit=2)
    assert one.ask(CONTRADICTIONS["an entry"]).success
    assert one.raft.lost_writes is None


def test_leader_with_foreign_log_id_cannot_replace_log():
    one = follower(commit=4)
    assert one.ask(append(3, (2, 2), [(3, 3)])).error == CONFLICT_ERROR
    assert not one.raft.lost_writes.is_own_cluster


def test_new_leader_with_committed_entries_clears_lost_writes():
    one = follower(commit=4)
    one.ask(append(3, (2, 2), [(3, 3)]))
    assert one.ask(append(4, (5, 2), [(6, 4)])).success
    assert one.raft.lost_writes is None


def test_committed_entry_conflict_is_detected_after_restart(monkeypatch):
    disk = follower(commit=4).disk
    stored = replace(disk.initial(), committed=4)
    monkeypatch.setattr(type(disk), "initial", lambda disk: stored)
    assert One(disk=disk).ask(CONTRADICTIONS["an entry"]).error == CONFLICT_ERROR
