"""Code that uses py-consul or python-consul, tested without a mock. Install either and run `pytest`."""

import base64
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from consul import Check, Consul


@pytest.fixture
def client(consul_env):
    client: Any = Consul()
    yield client
    client.http.session.close()


def test_keys_with_compare_and_set(consul, client):
    assert client.kv.put("app/color", "blue", cas=0)
    assert not client.kv.put("app/color", "red", cas=0)
    assert consul.kv.get("app/color") == "blue"
    assert client.kv.get("app/", keys=True)[1] == ["app/color"]
    assert client.kv.delete("app/", recurse=True)
    assert client.kv.get("app/color")[1] is None


def test_a_blocking_query_gets_the_change(consul, client):
    consul.kv.put("color", "blue")
    index, _ = client.kv.get("color")
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(client.kv.get, "color", index=index)
        consul.kv.put("color", "red")
        assert waiting.result()[1]["Value"] == b"red"


def test_a_service_that_falls_silent_is_left_out(consul, client):
    client.agent.service.register("web", port=80, tags=["v2"], check=Check.ttl("60s"))
    client.agent.check.ttl_pass("service:web")
    consul.advance("5s")
    assert [row["Service"]["Port"] for row in client.health.service("web", passing=True)[1]] == [80]
    consul.advance("60s")
    assert client.health.service("web", passing=True)[1] == []
    assert client.catalog.services()[1]["web"] == ["v2"]
    client.agent.service.deregister("web")
    assert client.agent.services() == {}


def test_a_lock_passes_on_when_its_session_ends(consul, client):
    first, second = client.session.create(ttl=30), client.session.create()
    assert client.kv.put("leader", "first", acquire=first)
    assert not client.kv.put("leader", "second", acquire=second)
    consul.advance("2m")
    assert client.kv.put("leader", "second", acquire=second)


def test_a_transaction_is_one_request(consul, client):
    value = base64.b64encode(b"1").decode()
    client.txn.put([{"KV": {"Verb": "set", "Key": key, "Value": value}} for key in "ab"])
    assert [entry.key for entry in consul.kv.entries()] == ["a", "b"]
    assert [request.path for request in consul.requests] == ["/v1/txn"]


def test_an_outage_is_an_error_and_loses_nothing(consul, client):
    client.kv.put("color", "blue")
    consul.kill()
    with pytest.raises(OSError):
        client.kv.get("color")
    consul.restart()
    assert client.kv.get("color")[1]["Value"] == b"blue"
