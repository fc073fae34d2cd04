"""A server's features follow from its gossip tags."""

import pytest

from pyconsul_agent.capabilities import server_has
from pyconsul_agent.serf.consul import parse_server
from pyconsul_agent.structs.member import Member

ROWS = ("metadata_table", "virtual_ips", "pre_votes")
SERVER_TAGS = {"role": "consul", "dc": "dc1", "id": "a", "port": "8300", "vsn": "2", "raft_vsn": "3"}


@pytest.mark.parametrize(
    ("tags", "expected"),
    [
        ({"build": "1.8.7:abc"}, ()),
        ({"build": "1.10.11:"}, ROWS[:1]),
        ({"build": "1.16.4:abc"}, ROWS[:2]),
        ({"build": "1.21.0:abc"}, ROWS),
        ({"build": "1.10.11:", "pyconsul": "0.12.0"}, ROWS),
    ],
)
def test_consul_has_the_features_of_its_release_and_pyconsul_has_all(tags, expected):
    server = parse_server(Member(name="s1", address="10.0.0.1", port=8301, tags=SERVER_TAGS | tags))
    assert tuple(row for row in ROWS if server_has(server, row)) == expected
