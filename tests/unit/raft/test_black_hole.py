"""A link that passes heartbeats and drops entries, as seen by a leader and by a follower."""

import pytest

from pyconsul_agent.raft import handover
from pyconsul_agent.raft.types import Request
from pyconsul_agent.structs.raft import AppendEntriesResponse, TimeoutNowRequest
from tests.unit.raft.core_support import L, One, append


def wait_for_handover(one):
    """Respond only to heartbeats. Return the seconds until the leader sends a TimeoutNow, and that request."""
    began = one.now
    while one.now < began + 100:
        requests, one.sent = [effect for effect in one.sent if isinstance(effect, Request)], []
        for request in requests:
            if isinstance(request.message, TimeoutNowRequest):
                return one.now - began, request.message
            if request.heartbeat:
                one.raft.received_reply(
                    request.sequence, AppendEntriesResponse(term=one.raft.term, success=True), one.now
                )
        one.now += 0.1
        one.raft.tick(one.now)
        one.pump()
    pytest.fail("the leader did not hand over")


def test_leader_hands_over_to_a_follower_that_lacks_its_entries():
    seconds, request = wait_for_handover(One().lead())
    assert (round(seconds), request.stalls) == (handover.PATIENCE_S, 1)


def test_successor_inherits_handover_backoff():
    one = One()
    one.ask(TimeoutNowRequest(protocol_version=3, addr=L, stalls=2))
    seconds, request = wait_for_handover(one.lead())
    assert (round(seconds), request.stalls) == (4 * handover.PATIENCE_S, 3)


def test_follower_lag_counts_from_last_catch_up():
    one = One()
    one.ask(append(2, (1, 1), [(2, 2)], commit=2))
    one.ask(append(2, committed=2))
    for committed in range(3, 33):
        one.now += 1
        one.ask(append(2, committed=committed))
    assert (one.raft.behind_s(one.now), one.raft.commit_index) == (30, 2)
    one.ask(append(2, (2, 2), [(3, 2)], commit=32))
    one.ask(append(2, committed=32))
    assert one.raft.behind_s(one.now) == 29
    one.ask(append(2, (3, 2), [(index, 2) for index in range(4, 33)], commit=32))
    assert one.raft.behind_s(one.now) == 0
