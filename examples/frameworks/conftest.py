"""A stand-in for the service that the applications depend on, and their token."""

import threading
from pathlib import Path
from wsgiref.simple_server import make_server

import pytest


def fixed_price(environ, start_response):
    start_response("200 OK", [("Content-Type", "application/json")])
    return [b'{"price": 12}']


@pytest.fixture
def pricing(consul):
    """Run a `pricing` service, and return its instance in the test's agent."""
    with make_server("127.0.0.1", 0, fixed_price) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield consul.service("pricing", port=server.server_port)
        server.shutdown()


@pytest.fixture
def web_env(consul, consul_env, monkeypatch):
    """Give the application a token that has only its production policy."""
    consul.client.acl.create_policy("web", Path(__file__).with_name("web.hcl").read_text())
    token = consul.client.acl.create_token(policies=["web"])
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", token.secret)
