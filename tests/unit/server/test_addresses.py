"""What a leader makes of servers that gossip sees at other addresses than the raft configuration."""

import random

import pytest

from pyconsul_agent.server.leader.reconcile import changed_addresses
from pyconsul_agent.structs.raft import Configuration, Server


def make_configuration(**places):
    return Configuration(servers=tuple(Server(id=id_, address=address) for id_, address in places.items()))


@pytest.mark.parametrize(
    ("alive", "changes"),
    [
        ({"a": "1", "b": "2", "c": "3"}, {}),
        ({"a": "9"}, {"a": "9"}),
        ({"a": "2", "b": "1"}, {"a": "2", "b": "1"}),
        ({"a": "2", "b": "3", "c": "1"}, {"a": "2", "b": "3", "c": "1"}),
        ({"a": "2"}, {"a": "2", "b": "1"}),
        ({"a": "2", "b": "3"}, {"a": "2", "b": "3", "c": "1"}),
        ({"a": "2", "b": "2"}, {}),
        ({"x": "1"}, {}),
    ],
    ids=[
        "nobody moved", "to a new place", "exchanged", "a round of three",
        "where one was that is down", "a chain to one that is down", "two at one place", "a stranger where one was",
    ],
)  # fmt: skip
def test_changed_addresses_lists_moved_servers(alive, changes):
    assert changed_addresses(make_configuration(a="1", b="2", c="3"), alive) == changes


def test_addresses_stay_unique_and_match_gossip():
    draw = random.Random(5)
    for _ in range(500):
        names = "abcde"[: draw.randint(1, 5)]
        before = dict(zip(names, draw.sample("123456789", len(names)), strict=True))
        alive_names = draw.sample(names, draw.randint(0, len(names)))
        alive = dict(zip(alive_names, draw.sample("123456789", len(alive_names)), strict=True))
        after = before | changed_addresses(make_configuration(**before), alive)
        assert len(set(after.values())) == len(after)
        assert all(after[name] == address for name, address in alive.items())
