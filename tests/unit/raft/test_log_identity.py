"""The log ID alone keeps two clusters apart, even if they have the same servers, terms and indexes."""

import pytest

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft.types import FOREIGN_LOG_ERROR
from tests.unit.raft.core_support import RaftHarness, append, snapshot

LOG_ID = b"ours"
REQUESTS = {"entries": append(3, (2, 2), [(3, 3)]), "a snapshot": snapshot(3, term=3)}


@pytest.fixture
def follower():
    node = RaftHarness()
    assert node.ask(append(2, (1, 1), [(2, 2)], log_id=LOG_ID)).success
    return node


@pytest.mark.parametrize("name", REQUESTS)
def test_request_with_another_log_id_changes_neither_term_nor_log(follower, name):
    reply = follower.ask(replace(REQUESTS[name], log_id=b"theirs"))
    assert (follower.raft.term, follower.raft.last_index) == (2, 2)
    assert reply.error == FOREIGN_LOG_ERROR


@pytest.mark.parametrize("log_id", [LOG_ID, None])
@pytest.mark.parametrize("name", REQUESTS)
def test_request_with_our_log_id_or_none_is_accepted(follower, name, log_id):
    assert follower.ask(replace(REQUESTS[name], log_id=log_id)).success
    assert (follower.raft.term, follower.raft.last_index) == (3, 3)
