"""The lock with which upgrading servers take turns, on a real agent. test_download.py has whole upgrades."""

import io
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest

from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.http_api import build_api
from pyconsul_agent.cli.installer.turns import KEY, TTL_S, own_turn
from tests.support.acl import DEFAULT_DENY, MANAGEMENT
from tests.support.processes import OURS, ROOT
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process

KILLED_UPGRADE = """
import os, sys
from tests.integration.test_upgrade_turns import turn
with turn(sys.argv[1]):
    os._exit(9)
"""


def turn(address, token=MANAGEMENT, *, is_unattended=True, err=None):
    context = SimpleNamespace(on=lambda _: is_unattended, err=err or io.StringIO())
    environ = {"CONSUL_HTTP_ADDR": f"{address}:8500", "CONSUL_HTTP_TOKEN": token}
    return own_turn(context, partial(build_api, {}, environ, context.err), "n1", 0.0)


@pytest.fixture
def agent(start, net):
    quota = "-hcl=limits { state_max_bytes = 1048576 }"
    agent = start(OURS, "n1", f"{net}.1", "-server", "-bootstrap", DEFAULT_DENY, quota)
    wait_for(lambda: send(agent, "PUT", "kv/first").status == 200, "a leader")
    return agent


def send(agent, method, path, body=b""):
    return agent.request(method, f"/v1/{path}", body, **{"X-Consul-Token": MANAGEMENT})


def leftovers(agent):
    return send(agent, "GET", f"kv/{KEY}").status != 404 or send(agent, "GET", "session/list").body


def test_second_server_waits_until_the_first_is_done(agent):
    events, err = [], io.StringIO()

    def second():
        with turn(agent.ip, err=err):
            events.append("second")

    with ThreadPoolExecutor() as pool:
        with turn(agent.ip):
            result = pool.submit(second)
            wait_for(lambda: "n1 is upgrading" in err.getvalue(), "the second one waits")
            events.append("first")
        result.result()
    assert events == ["first", "second"] and not leftovers(agent)


def test_killed_upgrade_leaves_no_key(agent):
    assert subprocess.run([sys.executable, "-c", KILLED_UPGRADE, agent.ip], cwd=ROOT).returncode == 9
    assert leftovers(agent)
    with turn(agent.ip):  # with -wait=0s
        assert len(send(agent, "GET", "session/list").body) == 1
    assert not leftovers(agent)


def test_turn_outlasts_its_ttl(agent):
    with turn(agent.ip):
        entry = send(agent, "GET", f"kv/{KEY}")
        later_entry = send(agent, "GET", f"kv/{KEY}?index={entry.index}&wait={2 * TTL_S + 2}s")
        assert later_entry.body == entry.body


def test_full_quota_admits_the_turn(agent):
    for size in (200_000, 2_000, 20):
        statuses = (send(agent, "PUT", f"kv/fill/{size}/{number}", b"x" * size).status for number in range(1000))
        assert 507 in statuses
    with turn(agent.ip):
        assert send(agent, "GET", f"kv/{KEY}").body[0]["Session"]


def test_token_without_the_key_warns_a_person_and_stops_the_package(agent):
    send(agent, "PUT", "acl/policy", {"Name": "operator", "Rules": 'operator = "write"'})
    token = send(agent, "PUT", "acl/token", json.dumps({"Policies": [{"Name": "operator"}]}).encode()).body["SecretID"]
    with turn(agent.ip, token, is_unattended=False, err=(err := io.StringIO())):
        assert "upgrade no other server now" in err.getvalue()
    with pytest.raises(Failure, match=r"nothing was changed.*needs key:write"), turn(agent.ip, token):
        pytest.fail("the server would restart")
