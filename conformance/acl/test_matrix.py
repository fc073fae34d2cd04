"""Every request as every kind of token is answered as the recorded 1.16.4 did."""

import functools

import pytest

from conformance.acl.matrix import expected, replay
from tests.support.acl_cluster import simulate

pytestmark = pytest.mark.xdist_group("acl-matrix")  # the tests share two simulations

EXPECTED = {
    policy: expected("answers.json", policy) | expected("differences.json", policy) for policy in ("deny", "allow")
}
REQUESTS = [(policy, title) for policy, rows in EXPECTED.items() for title in dict.fromkeys(title for title, _ in rows)]


@functools.cache
def answers(policy):
    return simulate(functools.partial(replay, policy, EXPECTED[policy]))


@pytest.mark.parametrize(("policy", "title"), REQUESTS)
def test_responses_match_recording_for_each_token(policy, title):
    def by_token(rows):
        return {token: answer for (row_title, token), answer in rows.items() if row_title == title}

    assert by_token(answers(policy)) == by_token(EXPECTED[policy])
