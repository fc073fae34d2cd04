"""A link that passes heartbeats and drops entries, as seen by a leader and by a follower."""

import pytest

from pyconsul_agent.raft import handover
from pyconsul_agent.raft.types import Request
from pyconsul_agent.structs.raft import AppendEntriesResponse, TimeoutNowRequest
from tests.unit.raft.core_support import L, RaftHarness, append


def wait_for_handover(node):
    """Respond only to heartbeats. Return the seconds until the leader sends a TimeoutNow, and that request."""
    started_at = node.now
    while node.now < started_at + 100:
        requests, node.sent = [effect for effect in node.sent if isinstance(effect, Request)], []
        for request in requests:
            if isinstance(request.message, TimeoutNowRequest):
                return node.now - started_at, request.message
            if request.heartbeat:
                node.raft.received_reply(
                    request.sequence, AppendEntriesResponse(term=node.raft.term, success=True), node.now
                )
        node.now += 0.1
        node.raft.tick(node.now)
        node.pump()
    pytest.fail("the leader did not hand over")


def test_leader_hands_over_to_lagging_follower():
    seconds, request = wait_for_handover(RaftHarness().lead())
    assert (round(seconds), request.stalls) == (handover.PATIENCE_S, 1)


def test_successor_inherits_handover_backoff():
    node = RaftHarness()
    node.ask(TimeoutNowRequest(protocol_version=3, addr=L, stalls=2))
    seconds, request = wait_for_handover(node.lead())
    assert (round(seconds), request.stalls) == (4 * handover.PATIENCE_S, 3)


def test_follower_lag_counts_from_last_catch_up():
    node = RaftHarness()
    node.ask(append(2, (1, 1), [(2, 2)], commit=2))
    node.ask(append(2, committed=2))
    for committed in range(3, 33):
        node.now += 1
        node.ask(append(2, committed=committed))
    assert (node.raft.behind_s(node.now), node.raft.commit_index) == (30, 2)
    node.ask(append(2, (2, 2), [(3, 2)], commit=32))
    node.ask(append(2, committed=32))
    assert node.raft.behind_s(node.now) == 29
    node.ask(append(2, (3, 2), [(index, 2) for index in range(4, 33)], commit=32))
    assert node.raft.behind_s(node.now) == 0
