"""Single rules of the raft core, one server at a time."""

import random
import time

import pytest

from pyconsul_agent.errors import EnqueueTimeout, LeadershipLost, LeadershipTransferInProgress, NotLeader, RaftError
from pyconsul_agent.raft import replication
from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.core import Raft
from pyconsul_agent.raft.membership import next_configuration
from pyconsul_agent.raft.quorum import quorum_size, quorum_value
from pyconsul_agent.raft.types import (
    Change,
    CompletedWork,
    HardState,
    InitialState,
    Reply,
    Request,
    Role,
    VoteRejection,
)
from pyconsul_agent.record import replace
from pyconsul_agent.sim.raft.invariants import Disk, HashStateMachine
from pyconsul_agent.structs.raft import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    Configuration,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    LogEntry,
    RequestPreVoteRequest,
    RequestVoteRequest,
    RequestVoteResponse,
    Server,
    SnapshotMeta,
    TimeoutNowRequest,
)
from tests.unit.raft.core_support import CONFIG, CONFIGURATION, SERVERS, L, One, append, snapshot, vote


@pytest.mark.parametrize(("count", "size"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)])
def test_quorum_is_a_majority(count, size):
    assert quorum_size(count) == size


def test_quorum_value_is_highest_reached_by_majority():
    assert [quorum_value(v) for v in ([5], [5, 3], [5, 3, 1], [5, 4, 3, 1])] == [5, 3, 3, 3]


def test_vote_is_granted_once_per_term():
    one = One()
    assert one.ask(vote(2)).granted
    assert one.ask(vote(2)).granted  # the same candidate asks again
    assert not one.ask(vote(2, candidate=b"10.0.0.3:8300")).granted
    assert one.disk.hard == HardState(2, 2, L)


@pytest.mark.parametrize("restarted", [False, True])
def test_vote_is_not_regranted_to_other_server_at_same_address(restarted):
    """Two containers exchanged their addresses; on disk a vote is an address."""
    one = One()
    assert one.ask(vote(2, id=b"n2")).granted
    if restarted:
        one = One(disk=one.disk)
        one.now += 5
    assert not one.ask(vote(2, id=b"n3")).granted
    assert one.ask(vote(2, id=b"n2")).granted is not restarted


def test_anonymous_candidate_gets_no_vote():
    one = One()
    assert not one.ask(vote(2, candidate=b"")).granted
    assert one.ask(vote(2)).granted


@pytest.mark.parametrize(("index", "term", "granted"), [(3, 2, True), (2, 2, False), (9, 1, False), (1, 3, True)])
def test_vote_requires_up_to_date_log(index, term, granted):
    one = One()
    one.ask(append(2, (1, 1), [(2, 2), (3, 2)]))
    one.now += 5
    assert one.ask(vote(9, index, term)).granted is granted


def test_recent_leader_contact_rejects_votes_without_term_change():
    one = One()
    one.ask(append(2))
    one.now += 0.99
    answer = one.ask(vote(8, 9, 9, b"10.0.0.3:8300"))
    assert (answer.granted, answer.term, one.raft.term) == (False, 2, 2)
    assert one.ask(vote(8, 9, 9, b"10.0.0.3:8300", leadership_transfer=True)).granted


def test_leader_stickiness_ends_after_heartbeat_timeout():
    one = One()
    one.ask(append(2))
    one.now += 1.01
    assert one.ask(vote(3, 9, 9, b"10.0.0.3:8300")).granted


def test_candidate_outside_configuration_is_rejected():
    assert not One().ask(vote(2, id=b"stranger", addr=b"10.0.0.9:8300", candidate=b"10.0.0.9:8300")).granted


def test_pre_vote_changes_nothing():
    one = One()
    request = RequestPreVoteRequest(protocol_version=3, id=b"n2", addr=L, term=5, last_log_index=1, last_log_term=1)
    before = (one.raft.term, one.disk.hard, one.raft.deadline)
    answer = one.ask(request)
    assert (answer.granted, answer.term) == (True, 5)
    assert (one.raft.term, one.disk.hard, one.raft.deadline) == before


def test_pre_vote_is_rejected_with_leader_or_older_log():
    one = One()
    assert not one.ask(RequestPreVoteRequest(protocol_version=3, id=b"n3", term=5)).granted
    one.ask(append(2))
    ask = RequestPreVoteRequest(protocol_version=3, id=b"n3", addr=b"x", term=5, last_log_index=9, last_log_term=9)
    assert not one.ask(ask).granted


def test_append_response_carries_last_index_from_before_append():
    one = One(configuration=None)
    answer = one.ask(append(1, entries=[(1, 1), (2, 1), (3, 1)]))
    assert (answer.success, answer.last_log, one.raft.last_index) == (True, 0, 3)


def test_append_with_unknown_previous_entry_is_refused_without_back_off():
    answer = One().ask(append(2, (5, 2), [(6, 2)]))
    assert (answer.success, answer.no_retry_backoff, answer.last_log) == (False, True, 1)


def test_append_of_an_older_term_is_refused():
    one = One()
    one.ask(append(5))
    answer = one.ask(append(4, (1, 1), [(2, 4)]))
    assert (answer.success, answer.term, one.raft.last_index) == (False, 5, 1)


def test_append_truncates_only_on_conflict():
    one = One()
    one.ask(append(2, (1, 1), [(2, 2), (3, 2), (4, 2)]))
    one.ask(append(2, (1, 1), [(2, 2)]))
    assert one.raft.last_index == 4
    one.ask(append(3, (1, 1), [(2, 2), (3, 3)], leader=b"10.0.0.3:8300"))
    assert (one.raft.last_index, one.raft.last_term, sorted(one.disk.log)) == (3, 3, [1, 2, 3])


def test_commit_index_is_capped_at_last_verified_entry():
    one = One()
    one.ask(append(2, (1, 1), [(2, 2), (3, 2)]))
    one.ask(append(3, (2, 2), commit=9))
    assert one.raft.commit_index == 2


def test_conflict_with_committed_entry_is_rejected_and_reported():
    one = One()
    one.ask(append(2, (1, 1), [(2, 2)], commit=2))
    answer = one.ask(append(3, (1, 1), [(2, 3)]))
    assert isinstance(answer, Reply) and "committed" in answer.error
    assert one.raft.term_at(2) == 2


@pytest.mark.parametrize("entries", [[(3, 2)], [(2, 2), (4, 2)], [(2, 9)], [(2, 0)]])
def test_noncontiguous_entries_are_rejected(entries):
    assert isinstance(One().ask(append(2, (1, 1), entries)), Reply)


def test_undecodable_configuration_is_refused():
    request = append(2, (1, 1))
    bad = LogEntry(index=2, term=2, type=5, data=b"\xc1")
    one = One()
    answer = one.ask(AppendEntriesRequest(**{**{k: getattr(request, k) for k in request.__slots__}, "entries": (bad,)}))
    assert isinstance(answer, Reply) and one.raft.last_index == 1


@pytest.mark.parametrize("version", [0, 1, 4])
def test_unsupported_protocol_version_returns_only_error(version):
    one = One()
    one.raft.receive(7, AppendEntriesRequest(protocol_version=version, term=9, leader=L), one.now)
    one.pump()
    assert one.sent == [Reply(7, None, "operation not supported with current protocol version")]


def test_heartbeat_is_answered_during_disk_write():
    one = One()
    one.ask(append(2))
    one.raft.receive(1, append(2, (1, 1), [(2, 2)]), one.now)
    storing = one.raft.ready(one.now)
    assert storing.must_sync and not storing.before_sync
    one.raft.receive(2, append(2), one.now)
    meanwhile = one.raft.ready(one.now)
    assert [reply.token for reply in meanwhile.before_sync] == [2] and not meanwhile.must_sync
    assert [reply.token for reply in storing.after_sync] == [1]


def test_follower_without_configuration_never_campaigns():
    one = One(configuration=None)
    one.now += 10
    one.raft.tick(one.now)
    one.pump()
    assert (one.raft.role, one.raft.term, one.events.count("raft_no_peers")) == (Role.FOLLOWER, 0, 1)


def test_split_vote_resolves_within_one_second():
    one = One(config=replace(RaftConfig.scaled(5), pre_vote=False))
    one.ask(append(2))
    while one.raft.role is Role.FOLLOWER:  # the leader is silent: stand
        one.now = one.raft.deadline
        one.raft.tick(one.now)
        one.pump()
    begun, term = one.now, one.raft.term
    for again in range(1, 11):
        one.now = one.raft.deadline  # nobody grants: stand again
        one.raft.tick(one.now)
        one.pump()
        assert one.raft.term == term + again
    assert 2.0 <= one.now - begun <= 4.0
    assert one.raft.deadline - one.now >= 5.0  # enough of that


def test_timeout_now_starts_election_with_transfer_flag():
    one = One()
    one.ask(append(2))
    one.raft.receive(7, TimeoutNowRequest(protocol_version=3), one.now)
    one.pump()
    asked = [effect.message for effect in one.sent if isinstance(effect.message, RequestVoteRequest)]
    assert len(asked) == 2 and all(message.leadership_transfer and message.term == 3 for message in asked)


def test_delayed_timeout_now_of_an_earlier_leader_is_not_obeyed():
    one = One()
    one.ask(append(2))
    one.ask(TimeoutNowRequest(protocol_version=3, id=b"n3", addr=b"10.0.0.3:8300"))
    assert one.raft.role is Role.FOLLOWER


def test_bootstrap_requires_empty_state():
    with pytest.raises(ValueError, match="bootstrap only works on new clusters"):
        One().raft.bootstrap(CONFIGURATION, 60.0)


@pytest.mark.parametrize(("ids", "due"), [(("n1", "n2"), 0.0), (("n0", "n1"), 0.3)])
def test_lowest_id_campaigns_immediately_after_bootstrap(ids, due):
    raft = Raft(RaftConfig.scaled(5), SERVERS[0], InitialState(), Disk(), random.Random(1), 50.0)
    raft.bootstrap(Configuration(servers=tuple(Server(id=i, address=i) for i in ids)), 50.0)
    assert due <= raft.deadline - 50.0 <= 2 * due


def test_single_server_commits_only_durable_entries():
    one = One(Configuration(servers=SERVERS[:1]))
    one.raft.expire(one.now)
    one.raft.tick(one.now)
    one.pump()
    ticket = one.raft.propose(0, b"x", one.now)
    ready = one.raft.ready(one.now)
    assert ready.must_sync and not ready.committed
    assert one.raft.ready(one.now) is None
    one.disk.store(ready, None)
    one.raft.advance(CompletedWork(one.disk.last), one.now)
    one.pump()
    assert (one.answers[ticket].index, one.answers[ticket].error) == (3, None)


def test_concurrent_proposals_share_transaction_and_request():
    one = One().lead().follow_up()
    one.readies.clear()
    for _ in range(64):
        one.raft.propose(0, b"x", one.now)
    one.pump()
    assert [len(ready.entries) for ready in one.readies if ready.entries] == [64]
    assert [len(effect.message.entries) for effect in one.sent if effect.to.id == "n2"] == [64]


def test_pipeline_is_bounded():
    config = replace(CONFIG, inflight_requests_max=3)
    one = One(config=config).lead().follow_up()
    for _ in range(9):
        one.raft.propose(0, b"x", one.now)
        one.pump()
    assert len([effect for effect in one.sent if effect.to.id == "n2" and not effect.heartbeat]) == 3


def propose_one_by_one(one, count):
    """How many entries were in each request to n2, and in each transaction."""
    one.readies.clear()
    for _ in range(count):
        one.raft.propose(0, b"x", one.now)
        one.pump()
    return sizes(one)


def sizes(one):
    sent = [effect for ready in one.readies for effect in ready.before_sync if effect.to.id == "n2"]
    requests = [len(effect.message.entries) for effect in sent if effect.message.entries]
    return requests, [len(ready.entries) for ready in one.readies if ready.entries]


def test_proposals_are_batched_behind_uncommitted_entries():
    one = One().lead().follow_up()
    assert propose_one_by_one(one, 14) == ([1] * 4, [1] * 4)
    assert one.raft.deadline > one.now
    one.follow_up()
    assert sizes(one) == ([1, 1, 1, 1, 10], [1, 1, 1, 1, 10])
    assert [answer.error for answer in one.answers.values()] == [None] * 14


def test_deferred_entries_join_pending_disk_transaction():
    one = One().lead().follow_up()
    for _ in range(4):
        one.raft.propose(0, b"x", one.now)
    first = one.raft.ready(one.now)
    one.disk.store(first, HashStateMachine(9))
    for sent in first.before_sync:
        one.raft.received_reply(sent.sequence, AppendEntriesResponse(term=one.raft.term, success=True), one.now)
    for _ in range(2):  # while the disk is busy four are released, and four have to wait
        for _ in range(4):
            one.raft.propose(0, b"x", one.now)
        one.raft.ready(one.now)
    one.raft.advance(CompletedWork(one.disk.last), one.now)
    assert len(one.raft.ready(one.now).entries) == 8


def test_full_batch_is_sent_without_waiting_for_commit():
    one = One().lead().follow_up()
    assert propose_one_by_one(one, 4 + 64 + 1) == ([1, 1, 1, 1, 64], [1, 1, 1, 1, 64])


def accept(one, *ids):
    """These followers accept what they were sent, the others lose it; how many entries each was sent."""
    sent, one.sent, counts = one.sent, [], {}
    for effect in sent:
        if isinstance(effect.message, AppendEntriesRequest):
            counts[effect.to.id] = counts.get(effect.to.id, 0) + len(effect.message.entries or ())
            if effect.to.id in ids:
                reply = AppendEntriesResponse(term=one.raft.term, success=True)
                one.raft.received_reply(effect.sequence, reply, one.now)
    one.pump()
    return counts


def followed():
    """A leader whose followers have everything, and were last sent something a pause ago."""
    one = One().lead()
    while one.sent:
        accept(one, "n2", "n3")
    one.now += CONFIG.spare_pause_s
    return one


def write(one, count):
    one.now += 0.001
    for _ in range(count):
        one.raft.propose(0, b"x", one.now)
    one.pump()


def test_spare_voter_gets_delayed_batches_under_load():
    one = followed()
    write(one, 5)
    began = one.now
    assert accept(one, "n2", "n3") == {"n2": 5, "n3": 5}
    for _ in range(3):
        write(one, 5)
        assert accept(one, "n2", "n3") == {"n3": 5}
    assert one.raft.commit_index == one.raft.last_index
    assert one.raft.deadline == began + CONFIG.spare_pause_s
    one.now = one.raft.deadline
    one.pump()
    assert accept(one, "n2", "n3") == {"n2": 15}


def test_single_writer_entries_replicate_immediately():
    one = followed()
    for _ in range(5):
        write(one, 1)
        assert accept(one, "n2", "n3") == {"n2": 1, "n3": 1}


def test_unresponsive_follower_delays_only_one_batch_of_commits():
    one = followed()
    write(one, 5)
    accept(one, "n2", "n3")
    write(one, 5)
    assert accept(one, "n2") == {"n3": 5}
    one.now = one.raft.deadline
    one.pump()
    accept(one, "n2")
    for _ in range(3):
        assert one.raft.commit_index == one.raft.last_index
        write(one, 5)
        assert accept(one, "n2")["n2"] == 5


def test_full_batch_is_sent_to_spare_voter_without_delay():
    one = followed()
    write(one, 5)
    accept(one, "n2", "n3")
    write(one, CONFIG.append_entries_max)
    assert accept(one, "n2", "n3") == {"n2": 64, "n3": 64}


def test_read_verification_asks_quorum_then_falls_back_to_others():
    one = followed()

    def read():
        one.now += 0.001
        tickets = {one.raft.verify(one.now), one.raft.verify(one.now)}
        one.pump()
        return tickets

    read()
    assert accept(one, "n2", "n3").keys() == {"n2", "n3"}
    tickets = read()
    assert accept(one, "n2", "n3").keys() == {"n3"}
    assert tickets <= one.answers.keys()
    tickets = read()
    accept(one, "n2")
    assert not tickets & one.answers.keys()
    one.now = one.raft.deadline
    one.pump()
    accept(one, "n2")
    assert tickets <= one.answers.keys()


def test_membership_change_does_not_wait_for_pending_commit():
    one = One().lead().follow_up()
    propose_one_by_one(one, 6)
    one.raft.change(Change("add_voter", Server(id="n4", address="10.0.0.4:8300")), one.now)
    one.pump()
    assert sizes(one) == ([1, 1, 1, 1, 3], [1, 1, 1, 1, 3])
    assert any(effect.to.id == "n4" and effect.message.entries for effect in one.sent)


def test_new_leader_sends_own_entry_despite_uncommitted_backlog():
    one = One()
    one.ask(append(2, previous=(1, 1), entries=[(index, 2) for index in range(2, 9)]))
    one.lead().follow_up()
    assert one.raft.commit_index == 9


def test_begin_restore_flushes_deferred_entries_to_disk():
    one = One().lead().follow_up()
    propose_one_by_one(one, 6)
    one.raft.begin_restore(one.now)
    one.pump()
    assert one.disk.last == one.raft.last_index


def test_proposals_are_bounded():
    one = One(config=replace(CONFIG, proposals_max=2)).lead()
    tickets = [one.raft.propose(0, b"x", one.now) for _ in range(3)]
    one.pump()
    assert isinstance(one.answers[tickets[2]].error, EnqueueTimeout)


def test_follower_rejects_proposals():
    one = One()
    tickets = [one.raft.propose(0, b"x", one.now), one.raft.verify(one.now), one.raft.transfer(one.now)]
    one.pump()
    assert all(isinstance(one.answers[ticket].error, NotLeader) for ticket in tickets)


def test_deposed_leader_fails_in_flight_proposals():
    one = One().lead().follow_up()
    ticket = one.raft.propose(0, b"x", one.now)
    one.pump()
    one.sent.clear()
    one.ask(append(9))
    assert isinstance(one.answers[ticket].error, LeadershipLost)


def test_leader_without_quorum_steps_down_after_its_lease_timeout():
    one = One().lead().follow_up()
    one.now += 0.49
    one.raft.tick(one.now)
    assert one.raft.role is Role.LEADER
    one.now += 0.02
    one.raft.tick(one.now)
    assert (one.raft.role, one.raft.leader_address) == (Role.FOLLOWER, "")


def test_leader_without_quorum_steps_down_exactly_at_lease_deadline():
    """`contact + timeout` and `now - contact` round differently where a power of two lies between."""
    rng = random.Random(3)
    for _ in range(50):
        one = One()
        one.now = 1024 - rng.random() * 0.1
        one.lead().follow_up()
        one.raft.tick(one.now)
        for peer in one.raft._s.peers.values():  # nothing else is to come before the lease ends
            peer.heartbeat_at = peer.retry_at = one.now + 10
            peer.commit_at = None
            peer.contact = one.now - rng.random() * 0.3
        due = max(peer.contact for peer in one.raft._s.peers.values()) + CONFIG.leader_lease_timeout_s
        one.raft.tick(due)
        assert one.raft.role is Role.FOLLOWER


def test_read_lease_counts_from_the_send_of_the_heartbeat():
    one = One().lead().follow_up()
    one.now += 0.1
    one.pump()
    heartbeat = next(effect for effect in one.sent if effect.heartbeat and effect.to.id == "n2")
    one.now += 0.1  # the answer takes 100 ms
    one.raft.received_reply(heartbeat.sequence, AppendEntriesResponse(term=2, success=True), one.now)
    one.now += 0.04
    assert one.raft.lease_valid(one.now)
    one.now += 0.02
    assert not one.raft.lease_valid(one.now)


def test_single_voter_lease_ends_when_voter_is_added():
    one = One(Configuration(servers=SERVERS[:1])).lead_alone()
    assert one.raft.lease_valid(one.now)
    one.raft.change(Change("add_voter", SERVERS[1]), one.now)
    one.pump()
    assert one.raft.role is Role.LEADER
    assert not one.raft.lease_valid(one.now)


def test_concurrent_verifications_share_round():
    one = One().lead().follow_up()
    tickets = [one.raft.verify(one.now) for _ in range(50)]
    one.pump()
    assert len([effect for effect in one.sent if effect.heartbeat and effect.to.id == "n2"]) == 1
    assert not set(tickets) & set(one.answers)
    one.follow_up()
    assert all(one.answers[ticket].error is None for ticket in tickets)


def test_transfer_refuses_proposals_and_ends_the_lease():
    one = One().lead().follow_up()
    one.raft.transfer(one.now, "n2")
    ticket = one.raft.propose(0, b"x", one.now)
    one.pump()
    assert isinstance(one.answers[ticket].error, LeadershipTransferInProgress)
    assert any(isinstance(effect.message, TimeoutNowRequest) for effect in one.sent)
    assert not one.raft.lease_valid(one.now)


@pytest.mark.parametrize(
    ("kind", "server", "expected"),
    [
        ("add_voter", Server(id="n4", address="d"), "n1:0:a n2:1:b n4:0:d"),
        ("add_voter", Server(id="n2", address="z"), "n1:0:a n2:0:z"),
        ("add_nonvoter", Server(id="n1", address="z"), "n1:0:z n2:1:b"),
        ("add_nonvoter", Server(id="n4", address="d"), "n1:0:a n2:1:b n4:1:d"),
        ("remove_server", Server(id="n2"), "n1:0:a"),
        ("demote_voter", Server(id="n2"), "n1:0:a n2:1:b"),
    ],
)
def test_membership_change_produces_next_configuration(kind, server, expected):
    current = Configuration(servers=(Server(id="n1", address="a"), Server(suffrage=1, id="n2", address="b")))
    changed = next_configuration(current, 4, Change(kind, server))
    assert " ".join(f"{one.id}:{one.suffrage}:{one.address}" for one in changed.servers) == expected


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (Change("add_voter", Server(id="n9", address="a")), "duplicate address"),
        (Change("remove_server", Server(id="n1")), "at least one voter"),
        (Change("add_voter", Server(id="n9", address="x"), 3), r"configuration changed since 3 \(latest is 4\)"),
    ],
)
def test_invalid_membership_changes_are_rejected(change, text):
    with pytest.raises(RaftError, match=text):
        next_configuration(Configuration(servers=(Server(id="n1", address="a"),)), 4, change)


def test_snapshot_replaces_a_log_that_is_behind():
    one = One()
    assert one.ask(snapshot(9)).success
    assert (one.raft.commit_index, one.raft.last_index, one.raft.term_at(9), one.disk.log) == (9, 9, 2, {})
    assert one.ask(append(3, (9, 2), [(10, 3)])).success


def test_redundant_snapshot_is_acknowledged_but_not_installed():
    one = One()
    one.ask(append(2, (1, 1), [(2, 2), (3, 2)], commit=3))
    assert one.ask(snapshot(2)).success
    assert not any(ready.install for ready in one.readies)
    assert (one.raft.last_index, one.raft.commit_index) == (3, 3)


def test_failed_install_changes_nothing():
    one = One()
    answer = one.ask(snapshot(9), installed=False)
    assert (answer.error, answer.message.success) == ("failed to restore snapshot x", False)
    assert (one.raft.last_index, one.raft.commit_index) == (1, 0)


def test_snapshot_version_is_checked():
    answer = One().ask(snapshot(9, version=2))
    assert answer.error == "unsupported snapshot version 2"


@pytest.mark.parametrize("jump", [0, 7])
def test_user_restore_leaves_log_gap_that_forces_snapshot(jump):
    one = One().lead().follow_up()
    waiting = one.raft.propose(0, b"x", one.now)
    place = one.raft.begin_restore(one.now)
    meta = SnapshotMeta(
        id="r",
        index=place.index + jump,
        term=place.term,
        configuration=place.configuration,
        configuration_index=place.configuration_index,
    )
    one.disk.restored(meta, HashStateMachine(meta.index))
    assert one.raft.restored(meta, one.now)
    one.raft.propose(4, None, one.now)
    one.pump()
    assert str(one.answers[waiting].error).startswith("snapshot restored")
    assert one.raft.last_index == meta.index + 1
    assert sorted(one.disk.log) == [meta.index + 1]
    offered = [(e.to.id, e.snapshot_id) for e in one.sent if isinstance(e.message, InstallSnapshotRequest)]
    assert offered == [("n2", "r")]  # n3 has not answered anything yet


@pytest.mark.parametrize("jump", [0, 100])
def test_unreplicated_restore_blocks_conflicting_entries(jump):
    one = One().lead().follow_up()
    last, place = one.raft.last_index, one.raft.begin_restore(one.now)
    meta = SnapshotMeta(
        id="r", index=place.index + jump, term=place.term, configuration=CONFIGURATION, configuration_index=1
    )
    one.disk.restored(meta, HashStateMachine(meta.index))
    assert one.raft.restored(meta, one.now)
    one.pump()
    one.sent.clear()
    refused = one.ask(append(place.term + 1, (last, place.term), [(last + 1, place.term + 1)], last + 1))
    assert not refused.success
    assert one.raft.last_index == last  # back to what was before the restore
    assert one.ask(append(place.term + 1, (last, place.term), [(last + 1, place.term + 1)], last + 1)).success
    assert [entry.index for entry in one.applied][-1] == last + 1


@pytest.mark.parametrize("restarted", [False, True])
def test_deposed_leader_keeps_restore_that_successor_has(restarted):
    one = One().lead().follow_up()
    place = one.raft.begin_restore(one.now)
    meta = replace(place, id="r")
    one.disk.restored(meta, HashStateMachine(meta.index))
    assert one.raft.restored(meta, one.now)
    one.pump()
    if restarted:
        one = One(disk=one.disk)
    assert (one.raft.unproven, one.raft.last_index) == (meta.index, meta.index)
    one.sent.clear()
    after, entries = (meta.index, place.term), [(meta.index + 1, place.term + 2)]
    assert one.ask(append(place.term + 2, after, entries)).success
    assert one.raft.unproven == meta.index  # its successor has it, but may yet fail to spread it
    assert one.disk.kept is not None
    assert one.ask(append(place.term + 2, after, entries, meta.index + 1)).success
    assert (one.raft.unproven, one.disk.kept) == (0, None)


def test_restore_stays_revertible_across_restart():
    one = One().lead().follow_up()
    last, place = one.raft.last_index, one.raft.begin_restore(one.now)
    meta = replace(place, id="r")
    one.disk.restored(meta, HashStateMachine(meta.index))
    again = One(disk=one.disk)  # crashed before the core knew
    assert (again.raft.unproven, again.raft.last_index, again.raft.last_term) == (meta.index, meta.index, meta.term)
    assert not again.ask(vote(meta.term + 1, index=last, last_term=meta.term)).granted
    assert not again.ask(append(meta.term + 2, (last, meta.term), [(meta.index, meta.term + 2)])).success
    assert (again.raft.unproven, again.raft.last_index, again.disk.kept) == (0, last, None)
    assert again.events[-1] == "raft_restore_undone"


def test_leader_marks_restore_unproven_and_does_not_commit_it():
    one = One().lead().follow_up()
    place = one.raft.begin_restore(one.now)
    meta = replace(place, id="r")
    one.disk.restored(meta, HashStateMachine(meta.index))
    assert one.raft.restored(meta, one.now)
    ticket = one.raft.verify(one.now)
    one.raft.propose(1, None, one.now)
    one.sent.clear()
    one.pump()
    sent = [effect.message for effect in one.sent if isinstance(effect, Request)]
    assert {m.unproven for m in sent if isinstance(m, InstallSnapshotRequest)} == {True}
    assert all(m.leader_commit_index < meta.index for m in sent if isinstance(m, AppendEntriesRequest))
    one.follow_up()
    assert (one.raft.unproven, one.disk.kept, one.raft.commit_index) == (0, None, meta.index + 1)
    assert one.answers[ticket].error is None


def test_second_restore_waits_until_the_first_is_committed():
    one = One().lead().follow_up()
    meta = replace(one.raft.begin_restore(one.now), id="r")
    one.disk.restored(meta, HashStateMachine(meta.index))
    assert one.raft.restored(meta, one.now)
    assert not one.raft.lease_valid(one.now)
    with pytest.raises(NotLeader):
        one.raft.begin_restore(one.now)


@pytest.mark.parametrize("flagged", [False, True])
def test_follower_keeps_state_replaced_by_unproven_snapshot(flagged):
    one = One()
    one.ask(append(2, (1, 1), [(2, 2), (3, 2)], commit=2))
    assert one.ask(snapshot(9, unproven=flagged)).success
    assert (one.disk.kept is not None) is flagged
    later = one.ask(append(5, (3, 2), [(4, 5)]))
    if flagged:
        assert not later.success and one.raft.last_index == 3  # taken back
        assert one.ask(append(5, (3, 2), [(4, 5)], 4)).success
    else:
        assert one.raft.last_index == 9


def test_ambiguous_append_is_refused_without_reverting_unproven_restore():
    one = One()
    one.ask(append(2, (1, 1), [(2, 2), (3, 2)], commit=2))
    assert one.ask(snapshot(9, unproven=True)).success
    refused = one.ask(append(5, (2, 2), [(3, 2), (4, 2)]))  # perhaps it has (9, 2) behind it
    assert refused.error == "a restored snapshot here was never replicated"
    assert not refused.message.success
    assert (one.raft.unproven, one.raft.last_index) == (9, 9)


def test_restore_commits_only_with_quorum():
    five = (*SERVERS, *(Server(id=f"n{i}", address=f"10.0.0.{i}:8300") for i in (4, 5)))
    one = One(Configuration(servers=five))
    one.raft.expire(one.now)
    one.raft.tick(one.now)
    one.pump()

    def answer(*names, form=None):
        requests = [e for e in one.sent if isinstance(e, Request) and e.to.id in names]
        one.sent.clear()
        for effect in requests:
            snapshot = isinstance(effect.message, InstallSnapshotRequest)
            reply = form or (InstallSnapshotResponse if snapshot else AppendEntriesResponse)
            good = {"granted": True} if form else {"success": True}
            one.raft.received_reply(effect.sequence, reply(term=one.raft.term, **good), one.now)
            one.pump()
        return requests

    answer("n2", "n3", form=RequestVoteResponse)
    while answer("n2", "n3"):
        pass
    meta = replace(one.raft.begin_restore(one.now), id="r")
    one.disk.restored(meta, HashStateMachine(meta.index))
    assert one.raft.restored(meta, one.now)
    one.raft.propose(1, None, one.now)
    one.pump()
    told = []
    for _ in range(4):
        one.now += 0.06
        one.raft.tick(one.now)
        one.pump()
        told += [e.message.leader_commit_index for e in answer("n2") if isinstance(e.message, AppendEntriesRequest)]
    assert one.raft.unproven == meta.index  # two of five
    assert told and max(told) < meta.index


def test_snapshot_from_leader_without_restore_reverts_it():
    one = One()
    one.ask(append(2, (1, 1), [(2, 2), (3, 2)], commit=2))
    assert one.ask(snapshot(9, unproven=True)).success
    assert one.ask(snapshot(6, term=4, sender=4)).error == "a restored snapshot here was never replicated"
    assert one.raft.last_index == 3
    assert one.ask(snapshot(6, term=4, sender=4)).success


def test_deposed_leader_discards_user_restore():
    one = One().lead().follow_up()
    place = one.raft.begin_restore(one.now)
    one.sent.clear()
    one.ask(append(9))
    assert not one.raft.restored(place, one.now)
    assert one.raft.last_index == 2


def test_restart_resumes_from_disk():
    one = One()
    one.ask(append(2, (1, 1), [(2, 2), (3, 2)], commit=3))
    again = One(disk=one.disk)
    assert (again.raft.term, again.raft.last_index, again.raft.configuration) == (2, 3, CONFIGURATION)
    assert again.raft.commit_index == 0


def test_term_is_at_least_snapshot_term_after_crash():
    meta = SnapshotMeta(id="s", index=9, term=5, configuration=CONFIGURATION, configuration_index=1)
    disk = Disk()
    raft = Raft(CONFIG, SERVERS[0], InitialState(HardState(3, 3, L), meta), disk, random.Random(1), 50.0)
    assert (raft.term, raft.last_term) == (5, 5)


def test_log_with_a_hole_after_the_snapshot_is_refused_at_start():
    meta = SnapshotMeta(index=5, term=1, configuration=CONFIGURATION)
    with pytest.raises(ValueError, match="log starts at 9, snapshot ends at 5"):
        Raft(CONFIG, SERVERS[0], InitialState(HardState(1), meta, 9, 9, 1), Disk(), random.Random(1), 0.0)


def test_batch_of_64_proposals_takes_under_5ms():
    one = One().lead().follow_up()
    best = 1.0
    for _ in range(5):
        start = time.perf_counter()
        for _ in range(64):
            one.raft.propose(0, b"x" * 100, one.now)
        ready = one.raft.ready(one.now)
        best = min(best, time.perf_counter() - start)
        assert len(ready.entries) == 64
        one.disk.store(ready, None)
        one.raft.advance(CompletedWork(one.disk.last), one.now)
        one.follow_up()
    assert best < 0.005  # measured 0.2 ms; the bound is for busy machines


def test_vote_rejections_are_kept_until_leader_contact():
    one = One()
    one.raft.expire(one.now)
    one.raft.tick(one.now)
    one.pump()
    asked = {e.to.id: e.sequence for e in one.sent if isinstance(e.message, RequestVoteRequest)}
    term = one.raft.term
    one.raft.received_reply(asked["n2"], RequestVoteResponse(term=term, granted=False), one.now)
    assert one.raft.refusals == {"n2": VoteRejection(term, term)}
    one.raft.received_reply(asked["n3"], RequestVoteResponse(term=term + 4, granted=False), one.now)
    assert one.raft.refusals == {"n2": VoteRejection(term, term), "n3": VoteRejection(term, term + 4)}
    one.ask(append(term + 4, previous=(1, 1)))
    assert one.raft.refusals == {}


# --- faults that mutants found unnoticed ------------------------------------------------------------------


def candidate_of(count):
    servers = tuple(Server(id=f"n{i}", address=f"10.0.0.{i}:8300") for i in range(1, count + 1))
    one = One(Configuration(servers=servers))
    one.raft.expire(one.now)
    one.raft.tick(one.now)
    one.pump()
    return one


def asked_votes(one):
    asked = {e.to.id: e.sequence for e in one.sent if isinstance(e.message, RequestVoteRequest)}
    one.sent.clear()
    return asked


def test_votes_of_an_earlier_term_do_not_count_in_the_next():
    one = candidate_of(5)
    first = asked_votes(one)
    one.raft.received_reply(first["n2"], RequestVoteResponse(term=one.raft.term, granted=True), one.now)
    one.now = one.raft.deadline
    one.raft.tick(one.now)
    one.pump()
    second, term = asked_votes(one), one.raft.term
    one.raft.received_reply(second["n3"], RequestVoteResponse(term=term, granted=True), one.now)
    one.pump()
    assert one.raft.role is Role.CANDIDATE
    one.raft.received_reply(second["n2"], RequestVoteResponse(term=term, granted=True), one.now)
    one.pump()
    assert one.raft.role is Role.LEADER


def test_vote_that_names_an_older_term_does_not_count():
    one = candidate_of(3)
    term = one.raft.term
    one.raft.received_reply(asked_votes(one)["n2"], RequestVoteResponse(term=term - 1, granted=True), one.now)
    one.pump()
    assert one.raft.role is Role.CANDIDATE


def test_self_vote_waits_for_its_own_disk_write():
    one = One(Configuration(servers=SERVERS[:1]))
    one.ask(append(5, (1, 1), [(2, 5)]))
    one.raft.receive(8, append(5, (2, 5), [(3, 5)]), one.now)
    storing = one.raft.ready(one.now)
    assert storing.entries
    one.raft.expire(one.now)
    one.raft.tick(one.now)
    assert one.raft.role is Role.CANDIDATE
    one.disk.store(storing, None)
    one.raft.advance(CompletedWork(3), one.now)
    assert one.raft.role is Role.CANDIDATE  # term and vote are not on disk yet
    one.pump()
    assert one.raft.role is Role.LEADER


def test_restarted_server_still_keeps_its_lease_promise():
    disk = Disk()
    disk.hard = HardState(term=4, vote_term=4, voted_for=L)
    one = One(CONFIGURATION, disk=disk)
    other = b"10.0.0.3:8300"
    assert not one.ask(vote(9, index=5, last_term=5, candidate=other)).granted
    one.now += CONFIG.read_lease_s
    assert one.ask(vote(10, index=5, last_term=5, candidate=other)).granted


@pytest.mark.parametrize("failures", [1, 2, 5, 12, 1000])
def test_backoff_is_capped_at_half_heartbeat_timeout(failures):
    for multiplier in (1, 5):
        raft = Raft(RaftConfig.scaled(multiplier), SERVERS[0], InitialState(), Disk(), random.Random(1), 50.0)
        limit = RaftConfig.scaled(multiplier).heartbeat_timeout_s / 2
        assert 0 < replication.backoff(raft._s, failures) <= limit


def test_snapshot_older_than_compacted_log_is_acked_but_not_installed():
    one = One(config=replace(CONFIG, trailing_logs=0))
    one.ask(append(2, (1, 1), [(index, 2) for index in range(2, 9)], commit=8))
    meta = SnapshotMeta(id="s", index=8, term=2, configuration=CONFIGURATION, configuration_index=1)
    one.raft.snapshot_taken(meta, one.now)
    one.pump()
    assert one.raft.term_at(4) is None
    assert one.ask(snapshot(4)).success
    assert not any(ready.install for ready in one.readies)
    assert (one.raft.last_index, one.raft.commit_index) == (8, 8)


def test_restarted_single_voter_campaigns_after_lease_expiry():
    alone = Configuration(servers=SERVERS[:1])
    config = replace(CONFIG, fast_bootstrap=True)
    one = One(alone, config).lead_alone()
    again = One(disk=one.disk, config=config)
    assert again.raft.role is Role.FOLLOWER
    assert again.raft.deadline == pytest.approx(again.now + config.read_lease_s)
    again.lead_alone()
    three = One(disk=One(config=config).disk, config=config)
    assert three.raft.deadline >= three.now + config.heartbeat_timeout_s


def test_entry_conflicting_with_committed_one_is_rejected():
    one = One()
    assert one.ask(append(2, (1, 1), [(2, 2)], commit=2)).success
    assert one.ask(append(3, (1, 1), [(2, 3)])).error == "entry conflicts with a committed one"
    assert one.raft.term_at(2) == 2
