import io
import logging

import django
import pytest
from django.test import Client
from with_django import live_settings, service

django.setup()
(STDERR_HANDLER,) = (handler for handler in logging.getLogger().handlers if handler.name == "stderr")

TOKENS = {"initial_management": "root", "agent": "root"}
pytestmark = pytest.mark.consul(acl={"enabled": True, "default_policy": "deny", "tokens": TOKENS})


@pytest.fixture
def client(web_env):
    with service.running(), live_settings():
        yield Client()


def test_the_default_color(client):
    assert client.get("/").json() == {"color": "white"}


def test_a_changed_color(client, consul):
    consul.kv.put("web/color", "blue")
    live_settings().wait_until(lambda value: value.color == "blue")
    assert client.get("/").json() == {"color": "blue"}


def test_pricing_fails(client, pricing):
    assert client.get("/price").json() == {"price": 12}
    pricing.set_status("critical")
    assert client.get("/price").status_code == 503


def test_a_view_that_raises_logs_its_traceback(client, monkeypatch):
    log = io.StringIO()
    monkeypatch.setattr(STDERR_HANDLER, "stream", log)
    monkeypatch.setattr("with_django.fetch_price", lambda: 1 / 0)
    assert Client(raise_request_exception=False).get("/price").status_code == 500
    assert "ZeroDivisionError" in log.getvalue()


def test_an_outage_of_consul(client, consul, pricing):
    assert client.get("/price").json() == {"price": 12}
    consul.kill()
    assert client.get("/price").json() == {"price": 12}
    assert client.get("/").json() == {"color": "white"}


def test_the_service_is_registered(client, consul):
    assert list(consul.client.agent.services()) == ["web-8000"]
    assert {check.type for check in consul.client.agent.checks().values()} == {"ttl", "http"}


@pytest.mark.parametrize("color", ["red", "green"])
def test_a_view_needs_no_running_service(consul, web_env, color):
    consul.kv.put("web/color", color)
    assert Client().get("/").json() == {"color": color}
