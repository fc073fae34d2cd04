"""Single rules of the raft core, one server at a time."""

import random
import time

import pytest

from pyconsul_agent.errors import EnqueueTimeout, LeadershipLost, LeadershipTransferInProgress, NotLeader, RaftError
from pyconsul_agent.primitives.record import replace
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
from tests.unit.raft.core_support import CONFIG, CONFIGURATION, SERVERS, L, RaftHarness, append, snapshot, vote


@pytest.mark.parametrize(("count", "size"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)])
def test_quorum_is_a_majority(count, size):
    assert quorum_size(count) == size


def test_quorum_value_is_highest_reached_by_majority():
    assert [quorum_value(v) for v in ([5], [5, 3], [5, 3, 1], [5, 4, 3, 1])] == [5, 3, 3, 3]


def test_vote_is_granted_once_per_term():
    node = RaftHarness()
    assert node.ask(vote(2)).granted
    assert node.ask(vote(2)).granted  # the same candidate asks again
    assert not node.ask(vote(2, candidate=b"10.0.0.3:8300")).granted
    assert node.disk.hard == HardState(2, 2, L)


@pytest.mark.parametrize("restarted", [False, True])
def test_vote_is_not_regranted_to_other_server_at_same_address(restarted):
    """Two containers exchanged their addresses; on disk a vote is an address."""
    node = RaftHarness()
    assert node.ask(vote(2, id=b"n2")).granted
    if restarted:
        node = RaftHarness(disk=node.disk)
        node.now += 5
    assert not node.ask(vote(2, id=b"n3")).granted
    assert node.ask(vote(2, id=b"n2")).granted is not restarted


def test_anonymous_candidate_gets_no_vote():
    node = RaftHarness()
    assert not node.ask(vote(2, candidate=b"")).granted
    assert node.ask(vote(2)).granted


@pytest.mark.parametrize(("index", "term", "granted"), [(3, 2, True), (2, 2, False), (9, 1, False), (1, 3, True)])
def test_vote_requires_up_to_date_log(index, term, granted):
    node = RaftHarness()
    node.ask(append(2, (1, 1), [(2, 2), (3, 2)]))
    node.now += 5
    assert node.ask(vote(9, index, term)).granted is granted


def test_recent_leader_contact_rejects_votes_without_term_change():
    node = RaftHarness()
    node.ask(append(2))
    node.now += 0.99
    answer = node.ask(vote(8, 9, 9, b"10.0.0.3:8300"))
    assert (answer.granted, answer.term, node.raft.term) == (False, 2, 2)
    assert node.ask(vote(8, 9, 9, b"10.0.0.3:8300", leadership_transfer=True)).granted


def test_leader_stickiness_ends_after_heartbeat_timeout():
    node = RaftHarness()
    node.ask(append(2))
    node.now += 1.01
    assert node.ask(vote(3, 9, 9, b"10.0.0.3:8300")).granted


def test_candidate_outside_configuration_is_rejected():
    assert not RaftHarness().ask(vote(2, id=b"stranger", addr=b"10.0.0.9:8300", candidate=b"10.0.0.9:8300")).granted


def test_pre_vote_changes_nothing():
    node = RaftHarness()
    request = RequestPreVoteRequest(protocol_version=3, id=b"n2", addr=L, term=5, last_log_index=1, last_log_term=1)
    before = (node.raft.term, node.disk.hard, node.raft.deadline)
    answer = node.ask(request)
    assert (answer.granted, answer.term) == (True, 5)
    assert (node.raft.term, node.disk.hard, node.raft.deadline) == before


def test_pre_vote_is_rejected_with_leader_or_older_log():
    node = RaftHarness()
    assert not node.ask(RequestPreVoteRequest(protocol_version=3, id=b"n3", term=5)).granted
    node.ask(append(2))
    request = RequestPreVoteRequest(protocol_version=3, id=b"n3", addr=b"x", term=5, last_log_index=9, last_log_term=9)
    assert not node.ask(request).granted


def test_append_response_carries_last_index_from_before_append():
    node = RaftHarness(configuration=None)
    answer = node.ask(append(1, entries=[(1, 1), (2, 1), (3, 1)]))
    assert (answer.success, answer.last_log, node.raft.last_index) == (True, 0, 3)


def test_append_with_unknown_previous_entry_is_rejected_without_backoff():
    answer = RaftHarness().ask(append(2, (5, 2), [(6, 2)]))
    assert (answer.success, answer.no_retry_backoff, answer.last_log) == (False, True, 1)


def test_append_from_stale_term_is_rejected():
    node = RaftHarness()
    node.ask(append(5))
    answer = node.ask(append(4, (1, 1), [(2, 4)]))
    assert (answer.success, answer.term, node.raft.last_index) == (False, 5, 1)


def test_append_truncates_only_on_conflict():
    node = RaftHarness()
    node.ask(append(2, (1, 1), [(2, 2), (3, 2), (4, 2)]))
    node.ask(append(2, (1, 1), [(2, 2)]))
    assert node.raft.last_index == 4
    node.ask(append(3, (1, 1), [(2, 2), (3, 3)], leader=b"10.0.0.3:8300"))
    assert (node.raft.last_index, node.raft.last_term, sorted(node.disk.log)) == (3, 3, [1, 2, 3])


def test_commit_index_is_capped_at_last_verified_entry():
    node = RaftHarness()
    node.ask(append(2, (1, 1), [(2, 2), (3, 2)]))
    node.ask(append(3, (2, 2), commit=9))
    assert node.raft.commit_index == 2


def test_conflict_with_committed_entry_is_rejected_and_reported():
    node = RaftHarness()
    node.ask(append(2, (1, 1), [(2, 2)], commit=2))
    answer = node.ask(append(3, (1, 1), [(2, 3)]))
    assert isinstance(answer, Reply) and "committed" in answer.error
    assert node.raft.term_at(2) == 2


@pytest.mark.parametrize("entries", [[(3, 2)], [(2, 2), (4, 2)], [(2, 9)], [(2, 0)]])
def test_noncontiguous_entries_are_rejected(entries):
    assert isinstance(RaftHarness().ask(append(2, (1, 1), entries)), Reply)


def test_undecodable_configuration_is_refused():
    request = append(2, (1, 1))
    corrupt_entry = LogEntry(index=2, term=2, type=5, data=b"\xc1")
    node = RaftHarness()
    answer = node.ask(
        AppendEntriesRequest(**{**{k: getattr(request, k) for k in request.__slots__}, "entries": (corrupt_entry,)})
    )
    assert isinstance(answer, Reply) and node.raft.last_index == 1


@pytest.mark.parametrize("version", [0, 1, 4])
def test_unsupported_protocol_version_returns_only_error(version):
    node = RaftHarness()
    node.raft.receive(7, AppendEntriesRequest(protocol_version=version, term=9, leader=L), node.now)
    node.pump()
    assert node.sent == [Reply(7, None, "operation not supported with current protocol version")]


def test_heartbeat_is_answered_during_disk_write():
    node = RaftHarness()
    node.ask(append(2))
    node.raft.receive(1, append(2, (1, 1), [(2, 2)]), node.now)
    storing = node.raft.ready(node.now)
    assert storing.must_sync and not storing.before_sync
    node.raft.receive(2, append(2), node.now)
    meanwhile = node.raft.ready(node.now)
    assert [reply.token for reply in meanwhile.before_sync] == [2] and not meanwhile.must_sync
    assert [reply.token for reply in storing.after_sync] == [1]


def test_follower_without_configuration_never_campaigns():
    node = RaftHarness(configuration=None)
    node.now += 10
    node.raft.tick(node.now)
    node.pump()
    assert (node.raft.role, node.raft.term, node.events.count("raft_no_peers")) == (Role.FOLLOWER, 0, 1)


def test_split_vote_resolves_within_one_second():
    node = RaftHarness(config=replace(RaftConfig.scaled(5), pre_vote=False))
    node.ask(append(2))
    while node.raft.role is Role.FOLLOWER:  # the leader is silent: stand
        node.now = node.raft.deadline
        node.raft.tick(node.now)
        node.pump()
    started_at, term = node.now, node.raft.term
    for attempt in range(1, 11):
        node.now = node.raft.deadline  # nobody grants: stand again
        node.raft.tick(node.now)
        node.pump()
        assert node.raft.term == term + attempt
    assert 2.0 <= node.now - started_at <= 4.0
    assert node.raft.deadline - node.now >= 5.0  # enough of that


def test_timeout_now_starts_election_with_transfer_flag():
    node = RaftHarness()
    node.ask(append(2))
    node.raft.receive(7, TimeoutNowRequest(protocol_version=3), node.now)
    node.pump()
    vote_requests = [effect.message for effect in node.sent if isinstance(effect.message, RequestVoteRequest)]
    assert len(vote_requests) == 2 and all(
        message.leadership_transfer and message.term == 3 for message in vote_requests
    )


def test_timeout_now_from_former_leader_is_ignored():
    node = RaftHarness()
    node.ask(append(2))
    node.ask(TimeoutNowRequest(protocol_version=3, id=b"n3", addr=b"10.0.0.3:8300"))
    assert node.raft.role is Role.FOLLOWER


def test_bootstrap_requires_empty_state():
    with pytest.raises(ValueError, match="bootstrap only works on new clusters"):
        RaftHarness().raft.bootstrap(CONFIGURATION, 60.0)


@pytest.mark.parametrize(("ids", "due"), [(("n1", "n2"), 0.0), (("n0", "n1"), 0.3)])
def test_lowest_id_campaigns_immediately_after_bootstrap(ids, due):
    raft = Raft(RaftConfig.scaled(5), SERVERS[0], InitialState(), Disk(), random.Random(1), 50.0)
    raft.bootstrap(Configuration(servers=tuple(Server(id=i, address=i) for i in ids)), 50.0)
    assert due <= raft.deadline - 50.0 <= 2 * due


def test_single_server_commits_only_durable_entries():
    node = RaftHarness(Configuration(servers=SERVERS[:1]))
    node.raft.expire(node.now)
    node.raft.tick(node.now)
    node.pump()
    ticket = node.raft.propose(0, b"x", node.now)
    ready = node.raft.ready(node.now)
    assert ready.must_sync and not ready.committed
    assert node.raft.ready(node.now) is None
    node.disk.store(ready, None)
    node.raft.advance(CompletedWork(node.disk.last), node.now)
    node.pump()
    assert (node.answers[ticket].index, node.answers[ticket].error) == (3, None)


def test_concurrent_proposals_share_transaction_and_request():
    node = RaftHarness().lead().follow_up()
    node.readies.clear()
    for _ in range(64):
        node.raft.propose(0, b"x", node.now)
    node.pump()
    assert [len(ready.entries) for ready in node.readies if ready.entries] == [64]
    assert [len(effect.message.entries) for effect in node.sent if effect.to.id == "n2"] == [64]


def test_pipeline_is_bounded():
    config = replace(CONFIG, inflight_requests_max=3)
    node = RaftHarness(config=config).lead().follow_up()
    for _ in range(9):
        node.raft.propose(0, b"x", node.now)
        node.pump()
    assert len([effect for effect in node.sent if effect.to.id == "n2" and not effect.heartbeat]) == 3


def propose_one_by_one(node, count):
    """How many entries were in each request to n2, and in each transaction."""
    node.readies.clear()
    for _ in range(count):
        node.raft.propose(0, b"x", node.now)
        node.pump()
    return batch_sizes(node)


def batch_sizes(node):
    effects = [effect for ready in node.readies for effect in ready.before_sync if effect.to.id == "n2"]
    requests = [len(effect.message.entries) for effect in effects if effect.message.entries]
    return requests, [len(ready.entries) for ready in node.readies if ready.entries]


def test_proposals_are_batched_behind_uncommitted_entries():
    node = RaftHarness().lead().follow_up()
    assert propose_one_by_one(node, 14) == ([1] * 4, [1] * 4)
    assert node.raft.deadline > node.now
    node.follow_up()
    assert batch_sizes(node) == ([1, 1, 1, 1, 10], [1, 1, 1, 1, 10])
    assert [answer.error for answer in node.answers.values()] == [None] * 14


def test_deferred_entries_join_pending_disk_transaction():
    node = RaftHarness().lead().follow_up()
    for _ in range(4):
        node.raft.propose(0, b"x", node.now)
    first = node.raft.ready(node.now)
    node.disk.store(first, HashStateMachine(9))
    for effect in first.before_sync:
        node.raft.received_reply(effect.sequence, AppendEntriesResponse(term=node.raft.term, success=True), node.now)
    for _ in range(2):  # while the disk is busy four are released, and four have to wait
        for _ in range(4):
            node.raft.propose(0, b"x", node.now)
        node.raft.ready(node.now)
    node.raft.advance(CompletedWork(node.disk.last), node.now)
    assert len(node.raft.ready(node.now).entries) == 8


def test_full_batch_is_sent_without_waiting_for_commit():
    node = RaftHarness().lead().follow_up()
    assert propose_one_by_one(node, 4 + 64 + 1) == ([1, 1, 1, 1, 64], [1, 1, 1, 1, 64])


def accept(node, *ids):
    """These followers accept what they were sent, the others lose it; how many entries each was sent."""
    effects, node.sent, counts = node.sent, [], {}
    for effect in effects:
        if isinstance(effect.message, AppendEntriesRequest):
            counts[effect.to.id] = counts.get(effect.to.id, 0) + len(effect.message.entries or ())
            if effect.to.id in ids:
                reply = AppendEntriesResponse(term=node.raft.term, success=True)
                node.raft.received_reply(effect.sequence, reply, node.now)
    node.pump()
    return counts


def caught_up_leader():
    """A leader whose followers have everything, and were last sent something a pause ago."""
    node = RaftHarness().lead()
    while node.sent:
        accept(node, "n2", "n3")
    node.now += CONFIG.spare_pause_s
    return node


def write(node, count):
    node.now += 0.001
    for _ in range(count):
        node.raft.propose(0, b"x", node.now)
    node.pump()


def test_spare_voter_gets_delayed_batches_under_load():
    node = caught_up_leader()
    write(node, 5)
    started_at = node.now
    assert accept(node, "n2", "n3") == {"n2": 5, "n3": 5}
    for _ in range(3):
        write(node, 5)
        assert accept(node, "n2", "n3") == {"n3": 5}
    assert node.raft.commit_index == node.raft.last_index
    node.now = node.raft.deadline  # n3 learns of the commit
    node.pump()
    assert not any(accept(node, "n2", "n3").values())
    assert node.raft.deadline == started_at + CONFIG.spare_pause_s
    node.now = node.raft.deadline
    node.pump()
    assert accept(node, "n2", "n3") == {"n2": 15}


def test_single_writer_entries_replicate_immediately():
    node = caught_up_leader()
    for _ in range(5):
        write(node, 1)
        assert accept(node, "n2", "n3") == {"n2": 1, "n3": 1}


def test_unresponsive_follower_delays_only_one_batch_of_commits():
    node = caught_up_leader()
    write(node, 5)
    accept(node, "n2", "n3")
    write(node, 5)
    assert accept(node, "n2") == {"n3": 5}
    node.now = node.raft.deadline
    node.pump()
    accept(node, "n2")
    for _ in range(3):
        assert node.raft.commit_index == node.raft.last_index
        write(node, 5)
        assert accept(node, "n2")["n2"] == 5


def test_full_batch_is_sent_to_spare_voter_without_delay():
    node = caught_up_leader()
    write(node, 5)
    accept(node, "n2", "n3")
    write(node, CONFIG.append_entries_max)
    assert accept(node, "n2", "n3") == {"n2": 64, "n3": 64}


def test_read_verification_asks_quorum_then_falls_back_to_others():
    node = caught_up_leader()

    def read():
        node.now += 0.001
        tickets = {node.raft.verify(node.now), node.raft.verify(node.now)}
        node.pump()
        return tickets

    read()
    assert accept(node, "n2", "n3").keys() == {"n2", "n3"}
    tickets = read()
    assert accept(node, "n2", "n3").keys() == {"n3"}
    assert tickets <= node.answers.keys()
    tickets = read()
    accept(node, "n2")
    assert not tickets & node.answers.keys()
    node.now = node.raft.deadline
    node.pump()
    accept(node, "n2")
    assert tickets <= node.answers.keys()


def test_membership_change_does_not_wait_for_pending_commit():
    node = RaftHarness().lead().follow_up()
    propose_one_by_one(node, 6)
    node.raft.change(Change("add_voter", Server(id="n4", address="10.0.0.4:8300")), node.now)
    node.pump()
    assert batch_sizes(node) == ([1, 1, 1, 1, 3], [1, 1, 1, 1, 3])
    assert any(effect.to.id == "n4" and effect.message.entries for effect in node.sent)


def test_new_leader_sends_own_entry_despite_uncommitted_backlog():
    node = RaftHarness()
    node.ask(append(2, previous=(1, 1), entries=[(index, 2) for index in range(2, 9)]))
    node.lead().follow_up()
    assert node.raft.commit_index == 9


def test_begin_restore_flushes_deferred_entries_to_disk():
    node = RaftHarness().lead().follow_up()
    propose_one_by_one(node, 6)
    node.raft.begin_restore(node.now)
    node.pump()
    assert node.disk.last == node.raft.last_index


def test_proposals_are_bounded():
    node = RaftHarness(config=replace(CONFIG, proposals_max=2)).lead()
    tickets = [node.raft.propose(0, b"x", node.now) for _ in range(3)]
    node.pump()
    assert isinstance(node.answers[tickets[2]].error, EnqueueTimeout)


def test_follower_rejects_proposals():
    node = RaftHarness()
    tickets = [node.raft.propose(0, b"x", node.now), node.raft.verify(node.now), node.raft.transfer(node.now)]
    node.pump()
    assert all(isinstance(node.answers[ticket].error, NotLeader) for ticket in tickets)


def test_deposed_leader_fails_in_flight_proposals():
    node = RaftHarness().lead().follow_up()
    ticket = node.raft.propose(0, b"x", node.now)
    node.pump()
    node.sent.clear()
    node.ask(append(9))
    assert isinstance(node.answers[ticket].error, LeadershipLost)


def test_leader_without_quorum_steps_down_after_its_lease_timeout():
    node = RaftHarness().lead().follow_up()
    node.now += 0.49
    node.raft.tick(node.now)
    assert node.raft.role is Role.LEADER
    node.now += 0.02
    node.raft.tick(node.now)
    assert (node.raft.role, node.raft.leader_address) == (Role.FOLLOWER, "")


def test_leader_without_quorum_steps_down_exactly_at_lease_deadline():
    """`contact + timeout` and `now - contact` round differently where a power of two lies between."""
    rng = random.Random(3)
    for _ in range(50):
        node = RaftHarness()
        node.now = 1024 - rng.random() * 0.1
        node.lead().follow_up()
        node.raft.tick(node.now)
        for peer in node.raft._s.peers.values():  # nothing else is to come before the lease ends
            peer.heartbeat_at = peer.retry_at = node.now + 10
            peer.commit_at = None
            peer.contact = node.now - rng.random() * 0.3
        deadline = max(peer.contact for peer in node.raft._s.peers.values()) + CONFIG.leader_lease_timeout_s
        node.raft.tick(deadline)
        assert node.raft.role is Role.FOLLOWER


def test_read_lease_starts_when_heartbeat_is_sent():
    node = RaftHarness().lead().follow_up()
    node.now += 0.1
    node.pump()
    heartbeat = next(effect for effect in node.sent if effect.heartbeat and effect.to.id == "n2")
    node.now += 0.1  # the answer takes 100 ms
    node.raft.received_reply(heartbeat.sequence, AppendEntriesResponse(term=2, success=True), node.now)
    node.now += 0.04
    assert node.raft.lease_valid(node.now)
    node.now += 0.02
    assert not node.raft.lease_valid(node.now)


def test_single_voter_lease_ends_when_voter_is_added():
    node = RaftHarness(Configuration(servers=SERVERS[:1])).lead_alone()
    assert node.raft.lease_valid(node.now)
    node.raft.change(Change("add_voter", SERVERS[1]), node.now)
    node.pump()
    assert node.raft.role is Role.LEADER
    assert not node.raft.lease_valid(node.now)


def test_concurrent_verifications_share_round():
    node = RaftHarness().lead().follow_up()
    tickets = [node.raft.verify(node.now) for _ in range(50)]
    node.pump()
    assert len([effect for effect in node.sent if effect.heartbeat and effect.to.id == "n2"]) == 1
    assert not set(tickets) & set(node.answers)
    node.follow_up()
    assert all(node.answers[ticket].error is None for ticket in tickets)


def test_transfer_refuses_proposals_and_ends_the_lease():
    node = RaftHarness().lead().follow_up()
    node.raft.transfer(node.now, "n2")
    ticket = node.raft.propose(0, b"x", node.now)
    node.pump()
    assert isinstance(node.answers[ticket].error, LeadershipTransferInProgress)
    assert any(isinstance(effect.message, TimeoutNowRequest) for effect in node.sent)
    assert not node.raft.lease_valid(node.now)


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
    updated = next_configuration(current, 4, Change(kind, server))
    assert " ".join(f"{member.id}:{member.suffrage}:{member.address}" for member in updated.servers) == expected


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


def test_snapshot_replaces_outdated_log():
    node = RaftHarness()
    assert node.ask(snapshot(9)).success
    assert (node.raft.commit_index, node.raft.last_index, node.raft.term_at(9), node.disk.log) == (9, 9, 2, {})
    assert node.ask(append(3, (9, 2), [(10, 3)])).success


def test_redundant_snapshot_is_acknowledged_but_not_installed():
    node = RaftHarness()
    node.ask(append(2, (1, 1), [(2, 2), (3, 2)], commit=3))
    assert node.ask(snapshot(2)).success
    assert not any(ready.install for ready in node.readies)
    assert (node.raft.last_index, node.raft.commit_index) == (3, 3)


def test_failed_install_changes_nothing():
    node = RaftHarness()
    answer = node.ask(snapshot(9), installed=False)
    assert (answer.error, answer.message.success) == ("failed to restore snapshot x", False)
    assert (node.raft.last_index, node.raft.commit_index) == (1, 0)


def test_snapshot_version_is_checked():
    answer = RaftHarness().ask(snapshot(9, version=2))
    assert answer.error == "unsupported snapshot version 2"


@pytest.mark.parametrize("jump", [0, 7])
def test_user_restore_leaves_log_gap_that_forces_snapshot(jump):
    node = RaftHarness().lead().follow_up()
    ticket = node.raft.propose(0, b"x", node.now)
    restore_point = node.raft.begin_restore(node.now)
    meta = SnapshotMeta(
        id="r",
        index=restore_point.index + jump,
        term=restore_point.term,
        configuration=restore_point.configuration,
        configuration_index=restore_point.configuration_index,
    )
    node.disk.restored(meta, HashStateMachine(meta.index))
    assert node.raft.restored(meta, node.now)
    node.raft.propose(4, None, node.now)
    node.pump()
    assert str(node.answers[ticket].error).startswith("snapshot restored")
    assert node.raft.last_index == meta.index + 1
    assert sorted(node.disk.log) == [meta.index + 1]
    snapshot_offers = [(e.to.id, e.snapshot_id) for e in node.sent if isinstance(e.message, InstallSnapshotRequest)]
    assert snapshot_offers == [("n2", "r")]  # n3 has not answered anything yet


@pytest.mark.parametrize("jump", [0, 100])
def test_unreplicated_restore_blocks_conflicting_entries(jump):
    node = RaftHarness().lead().follow_up()
    last, restore_point = node.raft.last_index, node.raft.begin_restore(node.now)
    meta = SnapshotMeta(
        id="r",
        index=restore_point.index + jump,
        term=restore_point.term,
        configuration=CONFIGURATION,
        configuration_index=1,
    )
    node.disk.restored(meta, HashStateMachine(meta.index))
    assert node.raft.restored(meta, node.now)
    node.pump()
    node.sent.clear()
    rejection = node.ask(
        append(restore_point.term + 1, (last, restore_point.term), [(last + 1, restore_point.term + 1)], last + 1)
    )
    assert not rejection.success
    assert node.raft.last_index == last  # back to what was before the restore
    assert node.ask(
        append(restore_point.term + 1, (last, restore_point.term), [(last + 1, restore_point.term + 1)], last + 1)
    ).success
    assert [entry.index for entry in node.applied][-1] == last + 1


@pytest.mark.parametrize("restarted", [False, True])
def test_deposed_leader_keeps_restore_replicated_to_successor(restarted):
    node = RaftHarness().lead().follow_up()
    restore_point = node.raft.begin_restore(node.now)
    meta = replace(restore_point, id="r")
    node.disk.restored(meta, HashStateMachine(meta.index))
    assert node.raft.restored(meta, node.now)
    node.pump()
    if restarted:
        node = RaftHarness(disk=node.disk)
    assert (node.raft.unproven, node.raft.last_index) == (meta.index, meta.index)
    node.sent.clear()
    after, entries = (meta.index, restore_point.term), [(meta.index + 1, restore_point.term + 2)]
    assert node.ask(append(restore_point.term + 2, after, entries)).success
    assert node.raft.unproven == meta.index  # its successor has it, but may yet fail to spread it
    assert node.disk.kept is not None
    assert node.ask(append(restore_point.term + 2, after, entries, meta.index + 1)).success
    assert (node.raft.unproven, node.disk.kept) == (0, None)


def test_restore_stays_revertible_across_restart():
    node = RaftHarness().lead().follow_up()
    last, restore_point = node.raft.last_index, node.raft.begin_restore(node.now)
    meta = replace(restore_point, id="r")
    node.disk.restored(meta, HashStateMachine(meta.index))
    restarted = RaftHarness(disk=node.disk)  # crashed before the core knew
    assert (restarted.raft.unproven, restarted.raft.last_index, restarted.raft.last_term) == (
        meta.index,
        meta.index,
        meta.term,
    )
    assert not restarted.ask(vote(meta.term + 1, index=last, last_term=meta.term)).granted
    assert not restarted.ask(append(meta.term + 2, (last, meta.term), [(meta.index, meta.term + 2)])).success
    assert (restarted.raft.unproven, restarted.raft.last_index, restarted.disk.kept) == (0, last, None)
    assert restarted.events[-1] == "raft_restore_undone"


def test_leader_marks_restore_unproven_and_does_not_commit_it():
    node = RaftHarness().lead().follow_up()
    restore_point = node.raft.begin_restore(node.now)
    meta = replace(restore_point, id="r")
    node.disk.restored(meta, HashStateMachine(meta.index))
    assert node.raft.restored(meta, node.now)
    ticket = node.raft.verify(node.now)
    node.raft.propose(1, None, node.now)
    node.sent.clear()
    node.pump()
    messages = [effect.message for effect in node.sent if isinstance(effect, Request)]
    assert {m.unproven for m in messages if isinstance(m, InstallSnapshotRequest)} == {True}
    assert all(m.leader_commit_index < meta.index for m in messages if isinstance(m, AppendEntriesRequest))
    node.follow_up()
    assert (node.raft.unproven, node.disk.kept, node.raft.commit_index) == (0, None, meta.index + 1)
    assert node.answers[ticket].error is None


def test_second_restore_waits_until_the_first_is_committed():
    node = RaftHarness().lead().follow_up()
    meta = replace(node.raft.begin_restore(node.now), id="r")
    node.disk.restored(meta, HashStateMachine(meta.index))
    assert node.raft.restored(meta, node.now)
    assert not node.raft.lease_valid(node.now)
    with pytest.raises(NotLeader):
        node.raft.begin_restore(node.now)


@pytest.mark.parametrize("flagged", [False, True])
def test_follower_can_revert_unproven_snapshot(flagged):
    node = RaftHarness()
    node.ask(append(2, (1, 1), [(2, 2), (3, 2)], commit=2))
    assert node.ask(snapshot(9, unproven=flagged)).success
    assert (node.disk.kept is not None) is flagged
    response = node.ask(append(5, (3, 2), [(4, 5)]))
    if flagged:
        assert not response.success and node.raft.last_index == 3  # taken back
        assert node.ask(append(5, (3, 2), [(4, 5)], 4)).success
    else:
        assert node.raft.last_index == 9


def test_ambiguous_append_is_refused_without_reverting_unproven_restore():
    node = RaftHarness()
    node.ask(append(2, (1, 1), [(2, 2), (3, 2)], commit=2))
    assert node.ask(snapshot(9, unproven=True)).success
    rejection = node.ask(append(5, (2, 2), [(3, 2), (4, 2)]))  # perhaps it has (9, 2) behind it
    assert rejection.error == "a restored snapshot here was never replicated"
    assert not rejection.message.success
    assert (node.raft.unproven, node.raft.last_index) == (9, 9)


def test_restore_commits_only_with_quorum():
    five = (*SERVERS, *(Server(id=f"n{i}", address=f"10.0.0.{i}:8300") for i in (4, 5)))
    node = RaftHarness(Configuration(servers=five))
    node.raft.expire(node.now)
    node.raft.tick(node.now)
    node.pump()

    def answer(*names, form=None):
        requests = [e for e in node.sent if isinstance(e, Request) and e.to.id in names]
        node.sent.clear()
        for effect in requests:
            snapshot = isinstance(effect.message, InstallSnapshotRequest)
            reply = form or (InstallSnapshotResponse if snapshot else AppendEntriesResponse)
            success_fields = {"granted": True} if form else {"success": True}
            node.raft.received_reply(effect.sequence, reply(term=node.raft.term, **success_fields), node.now)
            node.pump()
        return requests

    answer("n2", "n3", form=RequestVoteResponse)
    while answer("n2", "n3"):
        pass
    meta = replace(node.raft.begin_restore(node.now), id="r")
    node.disk.restored(meta, HashStateMachine(meta.index))
    assert node.raft.restored(meta, node.now)
    node.raft.propose(1, None, node.now)
    node.pump()
    commit_indexes = []
    for _ in range(4):
        node.now += 0.06
        node.raft.tick(node.now)
        node.pump()
        commit_indexes += [
            e.message.leader_commit_index for e in answer("n2") if isinstance(e.message, AppendEntriesRequest)
        ]
    assert node.raft.unproven == meta.index  # two of five
    assert commit_indexes and max(commit_indexes) < meta.index


def test_new_leader_snapshot_reverts_unreplicated_restore():
    node = RaftHarness()
    node.ask(append(2, (1, 1), [(2, 2), (3, 2)], commit=2))
    assert node.ask(snapshot(9, unproven=True)).success
    assert node.ask(snapshot(6, term=4, sender=4)).error == "a restored snapshot here was never replicated"
    assert node.raft.last_index == 3
    assert node.ask(snapshot(6, term=4, sender=4)).success


def test_deposed_leader_discards_user_restore():
    node = RaftHarness().lead().follow_up()
    restore_point = node.raft.begin_restore(node.now)
    node.sent.clear()
    node.ask(append(9))
    assert not node.raft.restored(restore_point, node.now)
    assert node.raft.last_index == 2


def test_restart_resumes_from_disk():
    node = RaftHarness()
    node.ask(append(2, (1, 1), [(2, 2), (3, 2)], commit=3))
    restarted = RaftHarness(disk=node.disk)
    assert (restarted.raft.term, restarted.raft.last_index, restarted.raft.configuration) == (2, 3, CONFIGURATION)
    assert restarted.raft.commit_index == 0


def test_term_is_at_least_snapshot_term_after_crash():
    meta = SnapshotMeta(id="s", index=9, term=5, configuration=CONFIGURATION, configuration_index=1)
    disk = Disk()
    raft = Raft(CONFIG, SERVERS[0], InitialState(HardState(3, 3, L), meta), disk, random.Random(1), 50.0)
    assert (raft.term, raft.last_term) == (5, 5)


def test_log_gap_after_snapshot_fails_startup():
    meta = SnapshotMeta(index=5, term=1, configuration=CONFIGURATION)
    with pytest.raises(ValueError, match="log starts at 9, snapshot ends at 5"):
        Raft(CONFIG, SERVERS[0], InitialState(HardState(1), meta, 9, 9, 1), Disk(), random.Random(1), 0.0)


def test_batch_of_64_proposals_takes_under_5ms():
    node = RaftHarness().lead().follow_up()
    best = 1.0
    for _ in range(5):
        start = time.perf_counter()
        for _ in range(64):
            node.raft.propose(0, b"x" * 100, node.now)
        ready = node.raft.ready(node.now)
        best = min(best, time.perf_counter() - start)
        assert len(ready.entries) == 64
        node.disk.store(ready, None)
        node.raft.advance(CompletedWork(node.disk.last), node.now)
        node.follow_up()
    assert best < 0.005  # measured 0.2 ms; the bound is for busy machines


def test_vote_rejections_are_kept_until_leader_contact():
    node = RaftHarness()
    node.raft.expire(node.now)
    node.raft.tick(node.now)
    node.pump()
    sequences = {e.to.id: e.sequence for e in node.sent if isinstance(e.message, RequestVoteRequest)}
    term = node.raft.term
    node.raft.received_reply(sequences["n2"], RequestVoteResponse(term=term, granted=False), node.now)
    assert node.raft.refusals == {"n2": VoteRejection(term, term)}
    node.raft.received_reply(sequences["n3"], RequestVoteResponse(term=term + 4, granted=False), node.now)
    assert node.raft.refusals == {"n2": VoteRejection(term, term), "n3": VoteRejection(term, term + 4)}
    node.ask(append(term + 4, previous=(1, 1)))
    assert node.raft.refusals == {}


# --- faults that mutants found unnoticed ------------------------------------------------------------------


def make_candidate(count):
    servers = tuple(Server(id=f"n{i}", address=f"10.0.0.{i}:8300") for i in range(1, count + 1))
    node = RaftHarness(Configuration(servers=servers))
    node.raft.expire(node.now)
    node.raft.tick(node.now)
    node.pump()
    return node


def asked_votes(node):
    sequences = {e.to.id: e.sequence for e in node.sent if isinstance(e.message, RequestVoteRequest)}
    node.sent.clear()
    return sequences


def test_votes_do_not_carry_over_to_next_term():
    node = make_candidate(5)
    first = asked_votes(node)
    node.raft.received_reply(first["n2"], RequestVoteResponse(term=node.raft.term, granted=True), node.now)
    node.now = node.raft.deadline
    node.raft.tick(node.now)
    node.pump()
    second, term = asked_votes(node), node.raft.term
    node.raft.received_reply(second["n3"], RequestVoteResponse(term=term, granted=True), node.now)
    node.pump()
    assert node.raft.role is Role.CANDIDATE
    node.raft.received_reply(second["n2"], RequestVoteResponse(term=term, granted=True), node.now)
    node.pump()
    assert node.raft.role is Role.LEADER


def test_vote_with_stale_term_is_ignored():
    node = make_candidate(3)
    term = node.raft.term
    node.raft.received_reply(asked_votes(node)["n2"], RequestVoteResponse(term=term - 1, granted=True), node.now)
    node.pump()
    assert node.raft.role is Role.CANDIDATE


def test_self_vote_waits_for_its_own_disk_write():
    node = RaftHarness(Configuration(servers=SERVERS[:1]))
    node.ask(append(5, (1, 1), [(2, 5)]))
    node.raft.receive(8, append(5, (2, 5), [(3, 5)]), node.now)
    storing = node.raft.ready(node.now)
    assert storing.entries
    node.raft.expire(node.now)
    node.raft.tick(node.now)
    assert node.raft.role is Role.CANDIDATE
    node.disk.store(storing, None)
    node.raft.advance(CompletedWork(3), node.now)
    assert node.raft.role is Role.CANDIDATE  # term and vote are not on disk yet
    node.pump()
    assert node.raft.role is Role.LEADER


def test_restarted_server_denies_votes_until_lease_expires():
    disk = Disk()
    disk.hard = HardState(term=4, vote_term=4, voted_for=L)
    node = RaftHarness(CONFIGURATION, disk=disk)
    other = b"10.0.0.3:8300"
    assert not node.ask(vote(9, index=5, last_term=5, candidate=other)).granted
    node.now += CONFIG.read_lease_s
    assert node.ask(vote(10, index=5, last_term=5, candidate=other)).granted


@pytest.mark.parametrize("failures", [1, 2, 5, 12, 1000])
def test_backoff_is_capped_at_half_heartbeat_timeout(failures):
    for multiplier in (1, 5):
        raft = Raft(RaftConfig.scaled(multiplier), SERVERS[0], InitialState(), Disk(), random.Random(1), 50.0)
        limit = RaftConfig.scaled(multiplier).heartbeat_timeout_s / 2
        assert 0 < replication.backoff(raft._s, failures) <= limit


def test_snapshot_older_than_compacted_log_is_acked_but_not_installed():
    node = RaftHarness(config=replace(CONFIG, trailing_logs=0))
    node.ask(append(2, (1, 1), [(index, 2) for index in range(2, 9)], commit=8))
    meta = SnapshotMeta(id="s", index=8, term=2, configuration=CONFIGURATION, configuration_index=1)
    node.raft.snapshot_taken(meta, node.now)
    node.pump()
    assert node.raft.term_at(4) is None
    assert node.ask(snapshot(4)).success
    assert not any(ready.install for ready in node.readies)
    assert (node.raft.last_index, node.raft.commit_index) == (8, 8)


def test_restarted_single_voter_campaigns_after_lease_expiry():
    single_voter = Configuration(servers=SERVERS[:1])
    config = replace(CONFIG, fast_bootstrap=True)
    node = RaftHarness(single_voter, config).lead_alone()
    restarted = RaftHarness(disk=node.disk, config=config)
    assert restarted.raft.role is Role.FOLLOWER
    assert restarted.raft.deadline == pytest.approx(restarted.now + config.read_lease_s)
    restarted.lead_alone()
    three = RaftHarness(disk=RaftHarness(config=config).disk, config=config)
    assert three.raft.deadline >= three.now + config.heartbeat_timeout_s


def test_entry_conflicting_with_committed_one_is_rejected():
    node = RaftHarness()
    assert node.ask(append(2, (1, 1), [(2, 2)], commit=2)).success
    assert node.ask(append(3, (1, 1), [(2, 3)])).error == "entry conflicts with a committed one"
    assert node.raft.term_at(2) == 2
