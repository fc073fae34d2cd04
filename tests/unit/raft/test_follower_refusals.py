"""Requests that a follower must refuse, because accepting them would replace entries that it has to keep."""

import pytest

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.raft import Configuration, EntryType, LogEntry, Suffrage
from tests.unit.raft.core_support import SERVERS, RaftHarness, append, snapshot, vote


def follower_in_term_3():
    """Return a follower with entries 2 and 3 from term 3, which it does not know to be committed."""
    follower = RaftHarness()
    assert follower.ask(append(3, previous=(1, 1), entries=[(2, 3), (3, 3)])).success
    return follower


def installed_snapshots(follower):
    return [ready.install for ready in follower.readies if ready.install]


def test_snapshot_from_current_leader_is_installed():
    follower = follower_in_term_3()
    assert follower.ask(snapshot(9, term=3, sender=3)).success
    assert len(installed_snapshots(follower)) == 1


@pytest.mark.parametrize(
    "refused_snapshot",
    [snapshot(9, term=2, sender=2), snapshot(9, term=4, sender=3), snapshot(0, term=3, sender=3)],
    ids=["from a deposed leader", "from a later term than its sender's", "without entries"],
)
def test_impossible_or_outdated_snapshot_is_refused(refused_snapshot):
    follower = follower_in_term_3()
    assert not follower.ask(refused_snapshot).success
    assert installed_snapshots(follower) == []


def test_snapshot_with_unreadable_configuration_is_refused():
    follower = follower_in_term_3()
    reply = follower.ask(replace(snapshot(9, term=3), configuration=b"\xc1"))
    assert reply.error.startswith("failed to decode configuration")
    assert installed_snapshots(follower) == []


def test_snapshot_of_stored_entries_commits_them_and_keeps_later_ones():
    follower = follower_in_term_3()
    assert follower.ask(snapshot(2, term=3)).success
    assert installed_snapshots(follower) == []
    assert follower.raft.commit_index == 2
    assert follower.disk.last == 3


def test_batch_with_unreadable_configuration_is_not_stored():
    follower = follower_in_term_3()
    entries = (
        LogEntry(index=4, term=3, data=b"x"),
        LogEntry(index=5, term=3, type=EntryType.CONFIGURATION, data=b"\xc1"),
    )
    reply = follower.ask(replace(append(3, previous=(3, 3)), entries=entries))
    assert reply.error.startswith("failed to decode configuration")
    assert follower.disk.last == 3


@pytest.mark.parametrize(("suffrage", "is_granted"), [(Suffrage.VOTER, True), (Suffrage.NONVOTER, False)])
def test_only_a_voter_gets_a_vote(suffrage, is_granted):
    candidate = replace(SERVERS[1], suffrage=suffrage)
    follower = RaftHarness(Configuration(servers=(SERVERS[0], candidate, SERVERS[2])))
    reply = follower.ask(vote(2, id=candidate.id.encode()))
    assert reply.granted == is_granted
