import pytest
from fastapi.testclient import TestClient
from with_fastapi import application


@pytest.fixture
def client(consul_env):
    with TestClient(application) as client:
        yield client


def test_the_default_color(client):
    assert client.get("/").json() == {"color": "white"}


def test_a_changed_color(client, consul):
    consul.kv.put("web/color", "blue")
    settings = client.app_state["settings"]
    client.portal.call(settings.wait_until, lambda value: value.color == "blue")
    assert client.get("/").json() == {"color": "blue"}


def test_pricing_fails(client, pricing):
    assert client.get("/price").json() == {"price": 12}
    pricing.set_status("critical")
    assert client.get("/price").status_code == 503


def test_an_outage_of_consul(client, consul, pricing):
    assert client.get("/price").json() == {"price": 12}
    consul.kill()
    assert client.get("/price").json() == {"price": 12}
    assert client.get("/").json() == {"color": "white"}
