"""Pre-votes: the rules, the bytes of hashicorp/raft, and peers that know none."""

import asyncio
import json
from pathlib import Path

import pytest

from pyconsul_agent.errors import DialRefused
from pyconsul_agent.raft.types import UNEXPECTED_COMMAND, Request, Role, VoteRejection
from pyconsul_agent.record import replace
from pyconsul_agent.runtime.raft.peers import presence_check
from pyconsul_agent.serf.consul import ServerTags, server_tags
from pyconsul_agent.server.directory import ServerDirectory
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
from tests.unit.raft.core_support import CONFIG, One, append, vote
from tests.unit.runtime.raft_peers_support import LEADER, Events, Writer, peers_of

ASKING = replace(CONFIG, pre_vote=True)
GRANT = RequestPreVoteResponse(term=2, granted=True)


def next_round(one):
    """Let the timer fire; the requests that leave."""
    one.sent.clear()
    one.now = one.raft.deadline
    one.raft.tick(one.now)
    one.pump()
    return list(one.sent)


def answer(one, request, reply):
    """The kinds of messages that leave after this reply."""
    one.sent.clear()
    one.raft.received_reply(request.sequence, reply, one.now)
    one.pump()
    return [type(effect.message) for effect in one.sent]


def test_a_server_that_nobody_answers_keeps_its_term_and_writes_nothing():
    one = One(config=ASKING)
    one.readies.clear()
    for _ in range(30):
        asked = next_round(one)
        assert [(type(each.message), each.message.term) for each in asked] == [(RequestPreVoteRequest, 2)] * 2
    assert (one.raft.term, one.raft.role) == (1, Role.CANDIDATE)
    assert not any(ready.must_sync for ready in one.readies)
    assert one.raft.deadline - one.now >= ASKING.election_timeout_s, "the quick tries come to an end"


@pytest.mark.parametrize("reply", [GRANT, UNEXPECTED_COMMAND, RequestVoteResponse(term=1)])
def test_a_quorum_of_pre_votes_begins_an_election_and_wins_none(reply):
    one = One(config=ASKING)
    first, second = next_round(one)
    assert answer(one, first, reply) == [RequestVoteRequest] * 2
    assert answer(one, second, reply) == []
    assert (one.raft.term, one.raft.role) == (2, Role.CANDIDATE)


@pytest.mark.parametrize("reply", [RequestPreVoteResponse(term=2), None, "raft is already shutdown"])
def test_refusals_losses_and_errors_are_no_pre_votes(reply):
    one = One(config=ASKING)
    for request in next_round(one):
        assert answer(one, request, reply) == []
    assert one.raft.term == 1


@pytest.mark.parametrize("meanwhile", [append(1), vote(1), vote(2)], ids=["leader", "vote", "vote in a later term"])
def test_a_pre_vote_is_void_once_a_leader_was_heard_or_a_vote_given(meanwhile):
    one = One(config=ASKING)
    first, _ = next_round(one)
    one.ask(meanwhile)
    assert answer(one, first, GRANT) == []
    assert (one.raft.term, one.raft.role) == (meanwhile.term, Role.FOLLOWER)


def test_a_late_vote_wins_the_term_while_the_next_is_asked_for():
    one = One(config=ASKING)
    answer(one, next_round(one)[0], GRANT)
    slow = one.sent[0]
    again, _ = next_round(one)
    answer(one, slow, RequestVoteResponse(term=2, granted=True))
    answer(one, again, replace(GRANT, term=3))
    assert (one.raft.term, one.raft.role) == (2, Role.LEADER)


def test_a_later_term_is_learned_from_a_refusal_and_asked_beyond_soon():
    one = One(config=ASKING)
    answer(one, next_round(one)[0], RequestPreVoteResponse(term=7))
    assert one.raft.refusals == {"n2": VoteRejection(2, 7)}
    assert one.raft.deadline - one.now < 0.4
    assert next_round(one)[0].message.term == 8


def test_a_transfer_asks_no_pre_votes_and_its_loser_follows_the_winner():
    one = One(config=ASKING)
    one.ask(TimeoutNowRequest(protocol_version=3))
    assert one.raft.term == 2
    one.now = one.raft.deadline - 0.01
    one.ask(append(2))
    assert next_round(one) == []
    assert one.raft.role is Role.FOLLOWER


def test_no_pre_vote_is_given_while_a_lease_from_before_a_restart_may_run():
    one = One(disk=One().disk)
    request = RequestPreVoteRequest(protocol_version=3, id=b"n3", addr=b"x", term=2, last_log_index=1, last_log_term=1)
    assert not one.ask(request).granted
    one.now += CONFIG.read_lease_s
    assert one.ask(request).granted


def test_the_bytes_are_those_of_hashicorp_raft():
    path = Path(__file__).parents[3] / "conformance/vectors/raft/pre_vote.json"
    recorded = {name: bytes.fromhex(text) for name, text in json.loads(path.read_text()).items()}
    ours, theirs = ({"protocol_version": 3, "id": b"n%d" % n, "addr": b"127.0.0.%d:8300" % n} for n in (1, 2))
    asked = next_round(One(config=ASKING))[0].message
    for name, request in {"our_request": replace(asked, **ours), "their_request": replace(asked, **theirs)}.items():
        requests = RequestDecoder()
        requests.feed(recorded[name])
        assert (requests.next(), encode_request(request)) == (request, recorded[name])
    for name, reply in {
        "our_grant": replace(GRANT, **ours),
        "their_grant": replace(GRANT, **theirs),
        "their_refusal": replace(GRANT, **theirs, granted=False),
    }.items():
        replies = ReplyDecoder()
        replies.feed(recorded[name])
        assert (replies.next(RequestPreVoteRequest), encode_reply("", reply)) == (("", reply), recorded[name])


@pytest.mark.parametrize(
    ("build", "knows"),
    [
        ("1.8.7:", False),
        ("1.10.11:abcdef12", False),
        ("1.16.4:abcdef12", False),
        ("1.16.4:", False),
        ("1.21.0:abcdef12", True),
        ("1.10.11:", True),
    ],
)
def test_the_build_tells_who_is_asked_also_after_it_failed(build, knows):
    directory = ServerDirectory("dc1", "me")
    tags = server_tags(ServerTags(datacenter="dc1", node_id="n1", build=build, port=8300))
    member = Member(name="other", address="10.0.0.1", port=8301, tags=tags)
    for kind, expected in (
        (MemberEventKind.JOIN, knows),
        (MemberEventKind.FAILED, knows),
        (MemberEventKind.REAP, False),
    ):
        directory.lan_event(kind, member)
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
def test_an_old_peer_is_not_asked_or_once_if_its_build_misleads(by_gossip, types):
    async def scene(world):
        host, events = Old(), Events()
        peers = peers_of(host, events, knows_pre_vote=lambda server_id: by_gossip)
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


class Nobody(Old):
    async def open(self, protocol, host, port, *, timeout_s):
        raise DialRefused("connection refused")


@pytest.mark.parametrize("by_gossip", [False, True])
@pytest.mark.parametrize("host", [Stranger, Closing, Nobody])
def test_a_voter_that_is_not_there_gives_no_pre_vote_whatever_its_build(host, by_gossip):
    async def scene(world):
        events = Events()
        peers = peers_of(host(), events, knows_pre_vote=lambda server_id: by_gossip)
        peers.send(Request(7, LEADER, RequestPreVoteRequest(term=2)))
        await asyncio.sleep(5)
        assert events.replies == [(7, None)]
        await peers.close()

    run_sim(1, scene)


def test_the_presence_check_changes_nothing_at_its_receiver():
    one = One(config=ASKING)
    one.readies.clear()
    assert not one.ask(presence_check(Request(1, LEADER, rival(9))).message).granted
    assert one.raft.term == 1
    assert not any(ready.must_sync for ready in one.readies)


def rival(last_index):
    return RequestPreVoteRequest(
        protocol_version=3, id=b"n3", addr=b"x", term=2, last_log_index=last_index, last_log_term=1
    )


@pytest.mark.parametrize(("last_index", "term"), [(1, 2), (2, 1)])
def test_of_two_who_ask_at_once_the_newer_log_stands_then_the_lower_id(last_index, term):
    one = One(config=ASKING)
    _, to_rival = next_round(one)
    assert one.ask(rival(last_index)).granted
    answer(one, to_rival, GRANT)
    assert one.raft.term == term


def test_who_refuses_an_older_log_asks_at_once():
    one = One(config=ASKING)
    next_round(one)
    assert not one.ask(rival(0)).granted
    assert one.raft.deadline == one.now


def test_a_rival_hurries_nobody_whom_a_lease_still_binds():
    one = One(config=ASKING)
    one.ask(append(1))
    one.raft.peer_refused("n2", one.now)
    one.ask(vote(2, index=0))  # of the leader itself: refused, and the leader is forgotten
    one.ask(rival(0))
    assert one.raft.deadline >= one.now + ASKING.read_lease_s


def test_a_candidate_that_an_older_log_outranks_asks_again_soon():
    one = One(config=ASKING)
    answer(one, next_round(one)[0], GRANT)
    assert not one.ask(vote(3, index=0)).granted
    assert one.raft.deadline - one.now < 0.4


@pytest.mark.parametrize("pre_vote", [0, 1])
def test_two_voters_elect_again_after_one_crashed_while_it_removed_itself(pre_vote):
    script = Script()
    steps = [f"add-nodes 2 fast_bootstrap=0 pre_vote={pre_vote}", "bootstrap 1 2", "campaign 1", "stabilize"]
    steps += ["change 1 remove_server 1", "crash 1", "drop", "restart 1", *["tick 0.1", "stabilize"] * 300]
    for step in steps:
        script.perform(step.split())
    stays = script.node("2").raft
    assert stays.role is Role.LEADER
    assert [server.id for server in stays.configuration.servers] == ["n2"]
