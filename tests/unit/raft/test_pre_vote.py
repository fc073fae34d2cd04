"""Pre-votes: the rules, the bytes of hashicorp/raft, and peers that know none."""

import asyncio
import json
from pathlib import Path

import pytest

from pyconsul_agent.errors import DialRefused
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft.types import UNEXPECTED_COMMAND, Request, Role, VoteRejection
from pyconsul_agent.runtime.raft.peers import presence_check
from pyconsul_agent.serf.consul import ServerTags, server_tags
from pyconsul_agent.server.membership.directory import ServerDirectory
from pyconsul_agent.structs.member import Member, MemberEventKind
from pyconsul_agent.structs.raft import (
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    TimeoutNowRequest,
)
from pyconsul_agent.wire.raft import ReplyDecoder, RequestDecoder, encode_reply, encode_request
from tests.support.loops import run_sim
from tests.support.raft_script import Script
from tests.unit.raft.core_support import CONFIG, RaftHarness, append, vote
from tests.unit.runtime.raft_peers_support import LEADER, Events, Writer, make_peers

ASKING = replace(CONFIG, pre_vote=True)
GRANT = RequestPreVoteResponse(term=2, granted=True)


def next_round(node):
    """Let the timer fire; the requests that leave."""
    node.sent.clear()
    node.now = node.raft.deadline
    node.raft.tick(node.now)
    node.pump()
    return list(node.sent)


def answer(node, request, reply):
    """The kinds of messages that leave after this reply."""
    node.sent.clear()
    node.raft.received_reply(request.sequence, reply, node.now)
    node.pump()
    return [type(effect.message) for effect in node.sent]


def test_isolated_server_keeps_term_and_writes_nothing():
    node = RaftHarness(config=ASKING)
    node.readies.clear()
    for _ in range(30):
        requests = next_round(node)
        assert [(type(request.message), request.message.term) for request in requests] == [
            (RequestPreVoteRequest, 2)
        ] * 2
    assert (node.raft.term, node.raft.role) == (1, Role.CANDIDATE)
    assert not any(ready.must_sync for ready in node.readies)
    assert node.raft.deadline - node.now >= ASKING.election_timeout_s, "the quick tries come to an end"


@pytest.mark.parametrize("reply", [GRANT, UNEXPECTED_COMMAND, RequestVoteResponse(term=1)])
def test_pre_vote_quorum_starts_election_but_does_not_win_it(reply):
    node = RaftHarness(config=ASKING)
    first, second = next_round(node)
    assert answer(node, first, reply) == [RequestVoteRequest] * 2
    assert answer(node, second, reply) == []
    assert (node.raft.term, node.raft.role) == (2, Role.CANDIDATE)


@pytest.mark.parametrize("reply", [RequestPreVoteResponse(term=2), None, "raft is already shutdown"])
def test_rejections_and_errors_do_not_count_as_pre_votes(reply):
    node = RaftHarness(config=ASKING)
    for request in next_round(node):
        assert answer(node, request, reply) == []
    assert node.raft.term == 1


@pytest.mark.parametrize("meanwhile", [append(1), vote(1), vote(2)], ids=["leader", "vote", "vote in a later term"])
def test_pre_vote_is_cancelled_by_leader_contact_or_vote(meanwhile):
    node = RaftHarness(config=ASKING)
    first, _ = next_round(node)
    node.ask(meanwhile)
    assert answer(node, first, GRANT) == []
    assert (node.raft.term, node.raft.role) == (meanwhile.term, Role.FOLLOWER)


def test_late_vote_wins_election_during_next_pre_vote():
    node = RaftHarness(config=ASKING)
    answer(node, next_round(node)[0], GRANT)
    slow = node.sent[0]
    next_pre_vote, _ = next_round(node)
    answer(node, slow, RequestVoteResponse(term=2, granted=True))
    answer(node, next_pre_vote, replace(GRANT, term=3))
    assert (node.raft.term, node.raft.role) == (2, Role.LEADER)


def test_rejection_with_higher_term_triggers_early_retry():
    node = RaftHarness(config=ASKING)
    answer(node, next_round(node)[0], RequestPreVoteResponse(term=7))
    assert node.raft.refusals == {"n2": VoteRejection(2, 7)}
    assert node.raft.deadline - node.now < 0.4
    assert next_round(node)[0].message.term == 8


def test_timeout_now_skips_pre_vote_and_losing_candidate_becomes_follower():
    node = RaftHarness(config=ASKING)
    node.ask(TimeoutNowRequest(protocol_version=3))
    assert node.raft.term == 2
    node.now = node.raft.deadline - 0.01
    node.ask(append(2))
    assert next_round(node) == []
    assert node.raft.role is Role.FOLLOWER


def test_pre_vote_is_denied_during_lease_from_before_restart():
    node = RaftHarness(disk=RaftHarness().disk)
    request = RequestPreVoteRequest(protocol_version=3, id=b"n3", addr=b"x", term=2, last_log_index=1, last_log_term=1)
    assert not node.ask(request).granted
    node.now += CONFIG.read_lease_s
    assert node.ask(request).granted


def test_encoding_matches_hashicorp_raft():
    path = Path(__file__).parents[3] / "conformance/vectors/raft/pre_vote.json"
    vectors = {name: bytes.fromhex(text) for name, text in json.loads(path.read_text()).items()}
    our_identity, their_identity = (
        {"protocol_version": 3, "id": b"n%d" % n, "addr": b"127.0.0.%d:8300" % n} for n in (1, 2)
    )
    pre_vote = next_round(RaftHarness(config=ASKING))[0].message
    for name, request in {
        "our_request": replace(pre_vote, **our_identity),
        "their_request": replace(pre_vote, **their_identity),
    }.items():
        requests = RequestDecoder()
        requests.feed(vectors[name])
        assert (requests.next(), encode_request(request)) == (request, vectors[name])
    for name, reply in {
        "our_grant": replace(GRANT, **our_identity),
        "their_grant": replace(GRANT, **their_identity),
        "their_refusal": replace(GRANT, **their_identity, granted=False),
    }.items():
        replies = ReplyDecoder()
        replies.feed(vectors[name])
        assert (replies.next(RequestPreVoteRequest), encode_reply("", reply)) == (("", reply), vectors[name])


@pytest.mark.parametrize(
    ("build", "knows"),
    [
        ("1.8.7:", False),
        ("1.10.11:abcdef12", False),
        ("1.16.4:abcdef12", False),
        ("1.16.4:", False),
        ("1.21.0:abcdef12", True),
    ],
)
def test_build_tag_decides_pre_vote_support_even_for_failed_peer(build, knows):
    directory = ServerDirectory("dc1", "me")
    tags = server_tags(ServerTags(datacenter="dc1", node_id="n1", build=build, port=8300))
    member = Member(name="other", address="10.0.0.1", port=8301, tags=tags)
    for kind, expected in (
        (MemberEventKind.JOIN, knows),
        (MemberEventKind.FAILED, knows),
        (MemberEventKind.REAP, False),
    ):
        directory.handle_lan_event(kind, member)
        assert directory.supports_pre_vote("n1") is expected


class Old(Writer):
    """Raft 1.3: it answers votes without its ID, and closes the connection at a pre-vote."""

    def __init__(self):
        self.types = []

    async def open(self, protocol, host, port, *, timeout_s):
        self.reader = asyncio.StreamReader()
        return self.reader, self

    def write(self, data):
        self.types.append(data[0])
        if data[0] == 4:
            self.reader.feed_eof()
        else:
            self.reader.feed_data(encode_reply("", RequestVoteResponse()))

    async def drain(self):
        pass


@pytest.mark.parametrize(("by_gossip", "types"), [(False, [1, 1, 1]), (True, [4, 1, 1, 1])])
def test_old_peer_gets_at_most_one_pre_vote_request(by_gossip, types):
    async def scene(world):
        host, events = Old(), Events()
        peers = make_peers(host, events, supports_pre_vote=lambda server_id: by_gossip)
        for sequence, message in enumerate((RequestPreVoteRequest(), RequestVoteRequest(), RequestPreVoteRequest())):
            peers.send(Request(sequence, LEADER, message))
            await asyncio.sleep(1)
        assert events.replies == [(sequence, RequestVoteResponse()) for sequence in range(3)]
        assert host.types == types
        await peers.close()

    run_sim(1, scene)


class Stranger(Old):
    """A server with another ID, which grants everything."""

    def write(self, data):
        self.reader.feed_data(encode_reply("", RequestVoteResponse(id=b"stranger", granted=True)))


class Closing(Old):
    """A port forwarder with nobody behind it."""

    def write(self, data):
        self.reader.feed_eof()


class UnreachablePeer(Old):
    async def open(self, protocol, host, port, *, timeout_s):
        raise DialRefused("connection refused")


@pytest.mark.parametrize("by_gossip", [False, True])
@pytest.mark.parametrize("host", [Stranger, Closing, UnreachablePeer])
def test_absent_voter_grants_no_pre_vote(host, by_gossip):
    async def scene(world):
        events = Events()
        peers = make_peers(host(), events, supports_pre_vote=lambda server_id: by_gossip)
        peers.send(Request(7, LEADER, RequestPreVoteRequest(term=2)))
        await asyncio.sleep(5)
        assert events.replies == [(7, None)]
        await peers.close()

    run_sim(1, scene)


def test_presence_check_has_no_side_effects():
    node = RaftHarness(config=ASKING)
    node.readies.clear()
    assert not node.ask(presence_check(Request(1, LEADER, rival_pre_vote(9))).message).granted
    assert node.raft.term == 1
    assert not any(ready.must_sync for ready in node.readies)


def rival_pre_vote(last_index):
    return RequestPreVoteRequest(
        protocol_version=3, id=b"n3", addr=b"x", term=2, last_log_index=last_index, last_log_term=1
    )


@pytest.mark.parametrize(("last_index", "term"), [(1, 2), (2, 1)])
def test_tie_is_broken_by_newer_log_then_lower_id(last_index, term):
    node = RaftHarness(config=ASKING)
    _, to_rival = next_round(node)
    assert node.ask(rival_pre_vote(last_index)).granted
    answer(node, to_rival, GRANT)
    assert node.raft.term == term


def test_rejecting_older_log_starts_own_pre_vote():
    node = RaftHarness(config=ASKING)
    next_round(node)
    assert not node.ask(rival_pre_vote(0)).granted
    assert node.raft.deadline == node.now


def test_competing_pre_vote_does_not_shorten_lease():
    node = RaftHarness(config=ASKING)
    node.ask(append(1))
    node.raft.peer_refused("n2", node.now)
    node.ask(vote(2, index=0))  # of the leader itself: refused, and the leader is forgotten
    node.ask(rival_pre_vote(0))
    assert node.raft.deadline >= node.now + ASKING.read_lease_s


def test_candidate_retries_soon_after_rejecting_higher_term_with_older_log():
    node = RaftHarness(config=ASKING)
    answer(node, next_round(node)[0], GRANT)
    assert not node.ask(vote(3, index=0)).granted
    assert node.raft.deadline - node.now < 0.4


@pytest.mark.parametrize("pre_vote", [0, 1])
def test_two_voters_elect_after_crash_during_self_removal(pre_vote):
    script = Script()
    steps = [f"add-nodes 2 fast_bootstrap=0 pre_vote={pre_vote}", "bootstrap 1 2", "campaign 1", "stabilize"]
    steps += ["change 1 remove_server 1", "crash 1", "drop", "restart 1", *["tick 0.1", "stabilize"] * 300]
    for step in steps:
        script.perform(step.split())
    stays = script.node("2").raft
    assert stays.role is Role.LEADER
    assert [server.id for server in stays.configuration.servers] == ["n2"]
