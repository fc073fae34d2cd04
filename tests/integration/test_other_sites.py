"""A whole agent refuses the pages of other sites on every path that a request can take."""

import http.client
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from pyconsul_agent.errors import ConfigError
from pyconsul_agent.sync import Agent

BROWSER = {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64) Gecko/20100101 Firefox/140.0", "Accept-Language": "de"}
SECRET = "0f0e5c52-5d0b-4f7e-9d55-3c1b0e5f7a11"
REPEATS = 6
"""Enough requests for the caches and the shortcuts to take over."""


def statuses(agent, line, name, headers=BROWSER):
    """Send a request repeatedly under this host name, and return the statuses that it got."""
    url = urlsplit(agent.url)
    method, path = line.split()
    seen = set()
    with closing(http.client.HTTPConnection(url.hostname, url.port)) as connection:
        for _ in range(REPEATS):
            connection.request(
                method, path, None if method == "GET" else b"{}", {"Host": f"{name}:{url.port}", **headers}
            )
            response = connection.getresponse()
            text = response.read()
            assert response.status != 403 or b"http_config.allowed_hosts" in text or text == b"ACL not found"
            seen.add(response.status)
    return seen


def test_page_of_another_site_is_refused_without_acls():
    with Agent(http_config={"allowed_hosts": ["listed.example"]}) as agent:
        for line in ("PUT /v1/kv/a", "GET /v1/kv/a", "GET /v1/catalog/services?cached", "GET /v1/agent/services"):
            assert statuses(agent, line, "page.example", headers={}) == {200}, line
            for name in ("localhost", "consul.service.consul", "listed.example"):
                assert statuses(agent, line, name) == {200}, (line, name)
            assert statuses(agent, line, "page.example") == {403}, line
            assert statuses(agent, line, "page.example", BROWSER | {"X-Consul-Token": SECRET}) == {403}, line
        assert statuses(agent, "POST /v1/query", "127.0.0.1", BROWSER | {"Origin": "http://page.example"}) == {403}
        assert statuses(agent, "PUT /v1/snapshot", "page.example") == {403}
        assert agent.send("GET", "/v1/query").json() == []


def test_only_a_valid_token_exempts_a_request_with_acls():
    acl = {"enabled": True, "default_policy": "allow", "tokens": {"initial_management": SECRET, "default": SECRET}}
    with Agent(acl=acl, ui_config={"enabled": True}) as agent:
        page = BROWSER | {"Origin": "http://other.example"}
        for token, status in ((SECRET, 200), ("", 403), ("anonymous", 403), (SECRET.replace("0", "1"), 403)):
            assert statuses(agent, "PUT /v1/kv/a", "page.example", page | {"X-Consul-Token": token}) == {status}, token
        assert statuses(agent, f"GET /v1/kv/a?token={SECRET}", "page.example") == {200}
        assert statuses(agent, "GET /debug/pprof/cmdline", "page.example") == {403}
        for line in ("GET /ui/", "GET /v1/catalog/datacenters", "OPTIONS /v1/kv/a"):
            assert statuses(agent, line, "page.example") == {200}, line


@pytest.mark.parametrize("name", ["http://a.example", "a.example:8500", "a.*.example", ""])
def test_allowed_host_that_can_never_match_is_refused(name):
    with pytest.raises(ConfigError, match="allowed_hosts"), Agent(http_config={"allowed_hosts": [name]}):
        pass
