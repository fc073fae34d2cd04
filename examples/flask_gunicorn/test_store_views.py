"""Tests of the shop under Flask's test client, with a stand-in for the stock service."""

import threading
from contextlib import closing
from wsgiref.simple_server import make_server

import pytest
from store import shop


def fixed_capacity(environ, start_response):
    start_response("200 OK", [("Content-Type", "application/json")])
    return [b'{"capacity": 12}']


@pytest.fixture
def stock(consul):
    with make_server("127.0.0.1", 0, fixed_capacity) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield consul.service("stock", port=server.server_port)
        server.shutdown()


@pytest.fixture
def client(consul_env, monkeypatch):
    monkeypatch.setenv("PORT", "8000")
    application = shop()
    with closing(application.extensions["service"]):
        yield application.test_client()


def test_the_default_currency(client, stock):
    assert client.get("/offer").json == {"capacity": 12, "currency": "EUR"}


def test_a_changed_currency(client, consul, stock):
    consul.kv.put("store/settings/currency", "CHF")
    client.application.extensions["settings"].wait_until(lambda value: value.currency == "CHF")
    assert client.get("/offer").json == {"capacity": 12, "currency": "CHF"}


def test_the_stock_fails(client, stock):
    assert client.post("/orders/1").status_code == 200
    stock.set_status("critical")
    assert client.post("/orders/2").status_code == 503


def test_an_outage_of_consul(client, consul, stock):
    assert client.get("/offer").status_code == 200
    consul.kill()
    assert client.get("/offer").json == {"capacity": 12, "currency": "EUR"}
