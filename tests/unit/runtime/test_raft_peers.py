"""What dials say about a peer's life."""

import asyncio

import pytest

from pyconsul_agent.errors import DialRefused
from pyconsul_agent.raft.types import Reply, Request
from pyconsul_agent.runtime.raft.incoming import PENDING_REPLIES_MAX, ReplyQueue, request_kind
from pyconsul_agent.runtime.raft.peers import PROBE_WATCH_S, ROUND_TRIP_TIMEOUT_S
from pyconsul_agent.structs.raft import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    LogEntry,
    RequestPreVoteRequest,
    RequestVoteRequest,
    RequestVoteResponse,
    TimeoutNowRequest,
)
from pyconsul_agent.wire.raft import encode_reply
from tests.support.loops import run_sim
from tests.support.raft_cluster import Recorder
from tests.unit.runtime.raft_peers_support import LEADER, Dying, Events, Writer, make_peers


class Alive(Dying):
    async def open(self, protocol, host, port, *, timeout_s):
        self.dials += 1
        return asyncio.StreamReader(), Writer()


class Silent(Dying):
    async def open(self, protocol, host, port, *, timeout_s):
        await asyncio.Event().wait()


def test_dial_accepted_by_dying_host_does_not_hide_failure():
    async def scene(world):
        host, events = Dying(accepted=2), Events()
        peers = make_peers(host, events)
        peers.on_connected("n1")
        peers.on_disconnected(LEADER)
        await asyncio.sleep(1)
        assert events.refusals == ["n1"]
        assert host.dials == 3
        await peers.close()

    run_sim(1, scene)


def test_peer_with_open_connection_is_not_reported_down():
    async def scene(world):
        host, events = Alive(accepted=0), Events()
        peers = make_peers(host, events)
        peers.on_connected("n1")
        peers.on_disconnected(LEADER)
        await asyncio.sleep(4 * PROBE_WATCH_S)
        assert events.refusals == []
        assert host.dials == 1
        await peers.close()

    run_sim(1, scene)


def test_requests_to_removed_server_are_reported_lost():
    async def scene(world):
        events = Events()
        peers = make_peers(Silent(accepted=0), events)
        for sequence in (1, 2):
            peers.send(Request(sequence, LEADER, AppendEntriesRequest(), heartbeat=True))
        await asyncio.sleep(0.1)
        assert events.replies == []
        peers.retain(set())
        await asyncio.sleep(0.1)
        assert events.replies == [(1, None), (2, None)]
        await peers.close()

    run_sim(1, scene)


def test_dial_error_is_kept_until_success():
    class Rising(Dying):
        async def open(self, protocol, host, port, *, timeout_s):
            self.dials += 1
            if self.dials == 1:
                raise DialRefused("refused")
            return asyncio.StreamReader(), Writer()

    async def scene(world):
        peers = make_peers(Rising(accepted=0), Events())
        with pytest.raises(DialRefused):
            await peers.connect(LEADER)
        assert peers.dial_errors == {"n1": "DialRefused: refused"}
        await peers.connect(LEADER)
        assert peers.dial_errors == {}
        await peers.close()

    run_sim(1, scene)


def test_removing_server_clears_dial_error():
    async def scene(world):
        peers = make_peers(Dying(accepted=0), Events())
        with pytest.raises(DialRefused):
            await peers.connect(LEADER)
        peers.retain({"n2"})
        assert peers.dial_errors == {}
        await peers.close()

    run_sim(1, scene)


class Connection(Writer):
    """A host with one connection, which records what is written. The test provides the responses."""

    def __init__(self):
        self.reader = asyncio.StreamReader()
        self.written = []

    async def open(self, protocol, host, port, *, timeout_s):
        return self.reader, self

    def write(self, data):
        self.written.append(data)

    async def drain(self):
        pass


def test_responses_match_requests_in_order():
    async def scene(world):
        host, events = Connection(), Events()
        peers = make_peers(host, events)
        for sequence in (1, 2, 3):
            peers.send(Request(sequence, LEADER, AppendEntriesRequest()))
        await asyncio.sleep(0.1)
        assert len(host.written) == 3
        for term in (11, 12, 13):
            host.reader.feed_data(encode_reply("", AppendEntriesResponse(term=term)))
        await asyncio.sleep(0.1)
        assert [(sequence, reply.term) for sequence, reply in events.replies] == [(1, 11), (2, 12), (3, 13)]
        await peers.close()

    run_sim(1, scene)


def test_idle_connection_stays_open_and_sends_without_delay():
    async def scene(world):
        host = Connection()
        peers = make_peers(host, Events())
        peers.send(Request(1, LEADER, AppendEntriesRequest()))
        await asyncio.sleep(0.1)
        host.reader.feed_data(encode_reply("", AppendEntriesResponse()))
        await asyncio.sleep(5 * ROUND_TRIP_TIMEOUT_S)
        peers.send(Request(2, LEADER, AppendEntriesRequest()))
        assert len(host.written) == 2
        await peers.close()

    run_sim(1, scene)


def test_request_is_lost_when_the_peer_stays_silent():
    async def scene(world):
        events = Events()
        peers = make_peers(Connection(), events)
        peers.send(Request(1, LEADER, AppendEntriesRequest()))
        await asyncio.sleep(ROUND_TRIP_TIMEOUT_S - 1)
        assert events.replies == []
        await asyncio.sleep(1.1)
        assert events.replies == [(1, None)]
        await peers.close()

    run_sim(1, scene)


def test_responses_are_written_in_the_order_of_their_requests():
    async def scene(world):
        connection = Connection()
        replies = ReplyQueue(connection)
        first = replies.reserve()
        second = replies.reserve()
        second(Reply(2, None, "second"))
        assert connection.written == []
        first(Reply(1, None, "first"))
        assert connection.written == [encode_reply("first", None), encode_reply("second", None)]

    run_sim(1, scene)


def test_reading_pauses_while_too_many_requests_wait_for_a_response():
    async def scene(world):
        replies = ReplyQueue(Connection())
        places = [replies.reserve() for _ in range(PENDING_REPLIES_MAX)]
        waiting = asyncio.create_task(replies.wait_for_room())
        await asyncio.sleep(1)
        assert not waiting.done()
        places[0](Reply(1, None, "refused"))
        await asyncio.wait_for(waiting, 1)

    run_sim(1, scene)


class Answering(Dying):
    """Each dial is answered at once, by the server with this ID; `seen`: gossip saw the right one there."""

    def __init__(self, id_):
        super().__init__(0)
        self.id_ = id_

    async def open(self, protocol, host, port, *, timeout_s):
        self.dials += 1
        reader = asyncio.StreamReader()
        reader.feed_data(encode_reply("", RequestVoteResponse(id=self.id_, term=5, granted=True)))
        return reader, Talking()


class Talking(Writer):
    def write(self, data):
        pass

    async def drain(self):
        pass


@pytest.mark.parametrize(
    ("id_", "seen", "counts"),
    [(b"n1", False, True), (b"n9", True, False), (b"", True, True), (b"", False, False)],
    ids=["the right one", "another one", "silent, seen by gossip", "silent, never seen there"],
)
def test_vote_from_unexpected_server_is_ignored(id_, seen, counts):
    """Somebody else may have a peer's address by now. Raft before 1.7 does not say who answers."""

    async def scene(world):
        events = Events()
        peers = make_peers(Answering(id_), events, was_seen_at=lambda server_id, host, port: seen)
        peers.send(Request(1, LEADER, RequestVoteRequest(protocol_version=3, term=5, candidate=b"10.0.0.2:8300")))
        await asyncio.sleep(0.01)
        ((_, reply),) = events.replies
        assert (reply is not None and reply.granted) is counts
        assert ("n1" in peers.dial_errors) is not counts
        if not counts:
            assert "a different server is listening at 10.0.0.1:8300" in peers.dial_errors["n1"]
        await peers.close()

    run_sim(1, scene)


def test_failed_lane_reports_lost_requests_and_restarts():
    class Failing(Dying):
        async def open(self, protocol, host, port, *, timeout_s):
            self.dials += 1
            if self.dials == 1:
                raise RuntimeError("nobody thought of this")
            await asyncio.Event().wait()

    class Log(Recorder):
        def error(self, message, **pairs):
            assert message == "task failed"

    async def scene(world):
        host, events = Failing(accepted=0), Events()
        peers = make_peers(host, events)
        peers.tasks._log = Log()
        peers.send(Request(1, LEADER, AppendEntriesRequest()))
        await asyncio.sleep(0.1)
        assert (host.dials, events.replies) == (1, [(1, None)])
        peers.send(Request(2, LEADER, AppendEntriesRequest()))
        await asyncio.sleep(0.1)
        assert (host.dials, events.replies) == (2, [(1, None)])
        await peers.close()

    run_sim(1, scene)


@pytest.mark.parametrize(
    ("request_", "kind"),
    [
        (AppendEntriesRequest(), "processHeartbeat"),
        (AppendEntriesRequest(entries=(LogEntry(index=1),)), "appendEntries"),
        (AppendEntriesRequest(prev_log_entry=1), "appendEntries"),
        (RequestVoteRequest(), "requestVote"),
        (RequestPreVoteRequest(), "requestVote"),
        (TimeoutNowRequest(), ""),
    ],
)
def test_request_metric_names_match_consul(request_, kind):
    assert request_kind(request_) == kind
