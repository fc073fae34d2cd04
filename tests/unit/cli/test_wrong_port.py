"""Commands that are pointed at Nomad's port fail, and say that no Consul agent is there."""

import pytest

from pyconsul_agent.cli.failures import NOT_AN_AGENT
from tests.unit.cli.golden_support import replay, server


def nomad(method, target, *_):
    return (200, {"ServerName": "n1", "Members": []}) if target.startswith("/v1/agent/members") else (404, b"")


@pytest.mark.parametrize("line", ["kv get a", "kv get -recurse", "kv get -keys", "kv export", "kv put a b", "members"])
def test_command_reports_wrong_port_and_prints_no_data(line):
    with server(nomad, is_agent=False) as address:
        code, out, err = replay({"argv": ["consul", *line.split()]}, address)
    assert (code, out) == (1, "")
    assert NOT_AN_AGENT in err
