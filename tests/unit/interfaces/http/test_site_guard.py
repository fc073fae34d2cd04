"""Which requests of browsers the site guard refuses, and which clients it leaves alone."""

import pytest

from pyconsul_agent.app.machine_names import machine_names
from pyconsul_agent.interfaces.http.server.site_guard import (
    CROSS_SITE_ERROR,
    FOREIGN_NAME_ERROR,
    Arrival,
    SiteGuard,
    is_from_browser,
)

PLAIN = Arrival(8500, is_https=False)
FIREFOX = "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0"
GUARD = SiteGuard(["*.consul", "Listed.example.com", "*.corp.example."], {})


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({}, False),
        ({"user-agent": "Go-http-client/1.1", "referer": "http://a.example/"}, False),
        ({"user-agent": "Mozilla/5.0 (Windows NT; Windows NT 10.0; en-US) WindowsPowerShell/5.1.22621"}, False),
        ({"user-agent": "node", "accept-language": "*", "sec-fetch-mode": "cors"}, False),
        ({"user-agent": FIREFOX}, True),
        ({"user-agent": "Deno/2.8.0", "accept-language": "*"}, False),
        ({"user-agent": "Deno/2.8.0", "accept-language": "*", "connection": "keep-alive"}, True),
        ({"user-agent": "curl/8.5.0", "accept-language": "de"}, False),
        ({"user-agent": "curl/8.5.0", "accept-language": "de", "via": "1.1 squid"}, True),
        ({"origin": "null"}, True),
    ],
)
def test_browsers_are_recognized_even_if_a_page_replaces_the_user_agent(headers, expected):
    assert is_from_browser(headers, is_host_lowercase=False) == expected


@pytest.mark.parametrize(
    ("headers", "expected"), [({}, False), ({"user-agent": FIREFOX}, True), ({"via": "1.1 proxy"}, True)]
)
def test_lowercase_host_header_marks_a_program_unless_a_proxy_may_have_written_it(headers, expected):
    node = {"user-agent": "node", "accept-language": "*", "connection": "keep-alive"}
    assert is_from_browser(node | headers, is_host_lowercase=True) == expected


@pytest.mark.parametrize(
    "name",
    [
        *("10.0.0.1", "[::1]", "[::ffff:10.0.0.1]", "localhost", "S1", "web.service.consul."),
        *("host.docker.internal", "nas.local", "app.localhost", "listed.example.com", "a.b.corp.example"),
        *("nas.home.arpa", "consul.test", "router.lan", "localhost.localdomain"),
    ],
)
def test_names_that_no_other_site_can_have_are_accepted(name):
    assert GUARD.refusal("GET", {"host": f"{name}:8500"}, PLAIN) is None


@pytest.mark.parametrize(
    "name", ["page.example", "page.example.", "127.0.0.1.example", "local.example", "a.listed.example.com", "a.xconsul"]
)
def test_foreign_names_are_refused_unless_the_guard_is_off(name):
    headers = {"host": f"{name}:8500"}
    assert GUARD.refusal("GET", headers, PLAIN) == FOREIGN_NAME_ERROR.format(name=f'"{name.rstrip(".")}"')
    assert GUARD.refusal("GET", headers, Arrival(8500, is_https=True)) is None
    assert SiteGuard(["*"], {}).refusal("POST", headers | {"origin": "null"}, PLAIN) is None


@pytest.mark.parametrize(
    ("host", "headers", "own_port", "is_accepted"),
    [
        ("a.example", {}, 8500, True),
        ("a.example", {}, 80, False),
        ("a.example:8080", {"x-forwarded-for": "10.0.0.7"}, 8500, True),
        ("a.example:18500", {}, 8500, False),
        ("a.example:8500", {"x-forwarded-for": "10.0.0.7"}, 8500, False),
        ("a.example:8500", {"via": "1.1 squid"}, 8500, False),
        ("a.example:8080", {"via": "1.1 Caddy"}, 8500, True),
        ("a.example:8500", {"sec-fetch-site": "same-origin"}, 8500, True),
        ("a.example:8500", {}, 0, True),
    ],
)
def test_reverse_proxy_is_told_from_a_direct_connection(host, headers, own_port, is_accepted):
    refusal = GUARD.refusal("GET", {"host": host, **headers}, Arrival(own_port, is_https=False))
    assert (refusal is None) == is_accepted


@pytest.mark.parametrize(
    ("method", "headers", "is_accepted"),
    [
        ("POST", {"origin": "http://10.0.0.1:8500"}, True),
        ("POST", {"origin": "http://10.0.0.1:3000"}, False),
        ("POST", {"origin": "null"}, False),
        ("PUT", {"origin": "http://page.example"}, True),
        ("POST", {"origin": "http://page.example", "x-requested-with": "com.example.app"}, False),
        ("POST", {"origin": "http://page.example", "x-requested-with": ""}, False),
        ("POST", {"origin": "http://page.example", "content-type": "text/plain; application/json"}, False),
        ("POST", {"origin": "http://page.example", "content-type": "application/csp-report"}, False),
        ("GET", {"origin": "http://page.example", "sec-fetch-site": "cross-site"}, True),
        ("POST", {"sec-fetch-site": "cross-site"}, False),
        ("POST", {"origin": "https://a.example", "sec-fetch-site": "same-origin"}, True),
        ("POST", {"origin": "http://a.example", "x-forwarded-host": "a.example"}, True),
        ("POST", {"origin": "http://page.example", "x-forwarded-host": "a.example"}, False),
        ("POST", {"origin": "http://a.example", "x-requested-with": "pyconsul"}, True),
        ("PUT", {"origin": "http://a.example", "x-forwarded-for": "10.0.0.7"}, True),
        ("POST", {"origin": "http://a.example:8080", "host": "a.example"}, True),
        ("POST", {"origin": "http://page.example", "host": "a.example"}, False),
    ],
)
def test_cross_site_writes_are_refused(method, headers, is_accepted):
    refusal = GUARD.refusal(method, {"host": "10.0.0.1:8500", **headers}, PLAIN)
    assert refusal == (None if is_accepted else CROSS_SITE_ERROR.format(origin=f'"{headers.get("origin", "null")}"'))


@pytest.mark.parametrize(
    ("allowed", "is_accepted"), [("*", True), ("https://app.example", True), ("https://other.example", False)]
)
def test_cors_admits_only_the_writes_of_its_origin(allowed, is_accepted):
    guard = SiteGuard([], {"access-control-allow-ORIGIN": allowed})
    headers = {"host": "localhost:8500", "origin": "https://app.example", "sec-fetch-site": "cross-site"}
    assert (guard.refusal("POST", headers, PLAIN) is None) == is_accepted
    assert guard.refusal("GET", {"host": "page.example:8500"}, PLAIN) == FOREIGN_NAME_ERROR.format(
        name='"page.example"'
    )


def test_machine_names_include_its_domains_but_no_other_host():
    class Files:
        def read(self, path, bytes_max):
            return {
                "/etc/hosts": b"127.0.1.1 s1.dc.example s1 # s1.old.example\n\n0.0.0.0 ads.example s10.example\n",
                "/etc/resolv.conf": b"nameserver 10.0.0.2\nsearch corp.example\n",
            }[path]

    assert machine_names("s1", Files()) == ["s1", "s1.dc.example", "s1.corp.example"]
