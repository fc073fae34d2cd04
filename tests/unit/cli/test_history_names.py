"""`kv keep`, `kv forget -recurse`, and the names of actors on the command line."""

import sys

import pytest

from pyconsul_agent.api.calls import write_call
from pyconsul_agent.cli.http_api import build_api
from pyconsul_agent.sync import Agent
from tests.unit.cli.versioned_support import consul

ROOT = "00000000-0000-4000-8000-000000000001"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "agent": ROOT}}


@pytest.fixture(scope="module")
def agent():
    with Agent(acl=ACL) as running_agent:
        yield running_agent


def run(agent, *words, token=ROOT):
    return consul(str(agent.http), *words, CONSUL_HTTP_TOKEN=token)


def test_kv_keep_lists_prefixes_and_requires_erase_flag(agent):
    assert run(agent, "kv", "keep", "-all")[1] == "Earlier values are kept for all keys (set by `kv keep`).\n"
    code, _, err = run(agent, "kv", "keep", "app/")
    assert code == 1 and "-erase" in err
    assert run(agent, "kv", "keep", "app/", "-erase")[0] == 1
    assert run(agent, "kv", "keep", "-erase", "web/", "app/")[0] == 0
    assert "keys under app/, web/" in run(agent, "kv", "keep")[1]


def test_deleted_token_is_searchable_by_description(agent):
    token = agent.client.acl.create_token(description="deploy\x1b", policies=["global-management"], token=ROOT)
    assert run(agent, "kv", "put", "app/a", "1", token=token.secret)[0] == 0
    assert run(agent, "kv", "forget", "-recurse", "app/", token=token.secret)[0] == 0
    name = f"deploy\\x1b ({token.accessor[:8]})"
    _, version, forgotten_line = run(agent, "kv", "history", "app/a")[1].splitlines()
    assert name in version and forgotten_line.endswith(f"by {name}")
    assert "earlier values forgotten" in run(agent, "history", "-prefix=app/")[1]
    agent.client.acl.delete_token(token.accessor, token=ROOT)
    for actor in (token.accessor[:8], "deploy\x1b"):
        assert "deploy\\x1b, deleted" in run(agent, "history", f"-actor={actor}")[1]
    assert "no token has this description" in run(agent, "history", "-actor=nobody")[2]


def test_check_result_is_not_attributed_to_token(agent):
    for status in ("passing", "critical"):
        check = {"CheckID": "disk", "Name": "disk", "Status": status}
        request = write_call(
            "PUT", "/v1/catalog/register", bool, {}, {"Node": "n", "Address": "10.0.0.1", "Check": check}
        )
        build_api({"http-addr": str(agent.http), "token": ROOT}, {}, sys.stderr).body(request)
    *_, register_line, failure_line = run(agent, "history", "-node=n", "-kind=check")[1].splitlines()
    assert "Token" in register_line and "Token" not in failure_line and "(check result)" in failure_line
