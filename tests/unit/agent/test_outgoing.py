"""Requests of checks and watches behave as those of Go's client: against a web server in virtual time."""

import asyncio
import gzip

import pytest

from pyconsul_agent.agent.outgoing import response_parser as answers
from pyconsul_agent.agent.outgoing.proxies import Proxies
from pyconsul_agent.agent.outgoing.request import Request
from pyconsul_agent.agent.outgoing.response_parser import HeadBuffer, TailBuffer
from pyconsul_agent.agent.outgoing.url import BadURL, parse
from pyconsul_agent.errors import NetError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.sim.env import make_env
from tests.support.check_answers import ACCEPTED_RESPONSES, REJECTED_RESPONSES, WITHOUT_BODY
from tests.support.checks import WebServer, make_client
from tests.support.loops import run_sim

HERE, THERE, THIRD = "10.0.0.1", "10.0.0.2", "10.0.0.3"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nfine"


def send_requests(
    replies, *requests, environ=None, servers=(THERE,), names=None, timeout_s=5.0, bytes_max=100, holds=False
):
    """([(status, body, problem) or error of each request], what the servers were sent, the seconds that it took)."""

    async def scenario(world):
        world.network.names.update(names or {})
        client_env = make_env(world, world.host(HERE))
        web = [WebServer(replies, keep_open=holds) for _ in servers]
        for server, host in zip(web, servers, strict=True):
            await server.start(make_env(world, world.host(host)), host, 80)
        client, outcomes, started_at = make_client(client_env, environ), [], world.loop.time()
        for request in requests:
            body = TailBuffer(bytes_max)
            try:
                answer = await client.ask(request, body, timeout_s=timeout_s)
                outcomes.append((answer.status, body.data, answer.problem))
            except NetError as error:
                outcomes.append(str(error))
        took_s = world.loop.time() - started_at
        for server in web:
            await server.stop()
        return outcomes, [text for server in web for text in server.requests], took_s

    return run_sim(1, scenario)


def get(replies, path="/", **options):
    (outcome,), requests, _ = send_requests(replies, Request(url=f"http://{THERE}{path}"), **options)
    return outcome, requests


def test_changed_copy_of_a_request_is_encoded_again():
    request = Request(url="http://web/old")
    assert request.encoded.startswith(b"GET /old HTTP/1.1\r\nHost: web\r\n")
    assert replace(request, url="http://api/new").encoded.startswith(b"GET /new HTTP/1.1\r\nHost: api\r\n")


# --- what servers answer -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("reply", "body", "problem"),
    [
        (OK, b"fine", None),
        (b"HTTP/1.0 200 OK\r\n\r\nuntil the end", b"until the end", None),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n", b"abc", None),
        (b"HTTP/1.1 100 Continue\r\n\r\n" + OK, b"fine", None),
        (b"HTTP/1.1 200 OK\nContent-Length: 2\n\nhi", b"hi", None),
        (b"HTTP/1.1 200 OK\r\nX: " + b"a" * 9000 + b"\r\nContent-Length: 2\r\n\r\nhi", b"hi", None),
        (b"HTTP/1.1 200 OK\r\n" + b"X: a\r\n" * 150 + b"Content-Length: 2\r\n\r\nhi", b"hi", None),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\ncut", b"cut", "unexpected EOF"),
        (
            b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n",
            b"hi",
            None,
        ),
    ],
)
def test_status_code_is_returned_regardless_of_headers_and_body(reply, body, problem):
    assert get({"/": reply})[0] == (200, body, problem)


@pytest.mark.parametrize("case", ACCEPTED_RESPONSES)
def test_responses_valid_for_consul_parse_in_any_fragments(case):
    reply = ACCEPTED_RESPONSES[case]
    for size in (len(reply), 1 + len(reply) // 2000):
        body = TailBuffer(100)
        reader = answers.ResponseParser(body, method="GET", follows_redirects=True, accepts_gzip=True)
        for start in range(0, len(reply), size):
            reader.feed(reply[start : start + size])
        assert (reader.has_started, reader.status // 100, body.data) == (
            True,
            2,
            b"" if case in WITHOUT_BODY else b"hi",
        )


@pytest.mark.parametrize("case", REJECTED_RESPONSES)
def test_responses_invalid_for_consul_are_rejected(case):
    assert get({"/": REJECTED_RESPONSES[case]})[0].startswith(f'Get "http://{THERE}/": ')


def test_broken_body_keeps_status():
    status, body, problem = get({"/": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\nzz\r\n"})[0]
    assert (status, body) == (200, b"hi")
    assert problem


def test_endless_body_times_out():
    endless = b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nhi"
    (outcome,), _, took_s = send_requests({"/": endless}, Request(url=f"http://{THERE}/"), holds=True)
    assert outcome[:2] == (200, b"hi")
    assert outcome[2].startswith("context deadline exceeded")
    assert took_s == pytest.approx(5, abs=0.1)


def test_body_read_is_limited(monkeypatch):
    monkeypatch.setattr(answers, "BODY_BYTES_MAX", 100_000)
    long = b"HTTP/1.1 200 OK\r\n\r\n" + bytes(500_000)
    assert get({"/": long}, bytes_max=3)[0] == (200, bytes(3), None)


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (b"", "EOF"),
        (b"SSH-2.0-OpenSSH_9\r\n", "malformed HTTP response"),
        (
            b"HTTP/1.1 200 OK\r\nX: " + b"a" * 11_000_000,
            "net/http: server response headers exceeded 10485760 bytes; aborted",
        ),
    ],
)
def test_malformed_response_gives_go_style_error(reply, reason):
    outcome, _ = get({"/": reply})
    assert outcome.startswith(f'Get "http://{THERE}/": {reason}')


def test_timeout_gives_go_deadline_exceeded_error():
    (outcome,), _, took_s = send_requests({"/": None}, Request(url=f"http://{THERE}/"))
    timeout_message = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)"
    assert outcome == f'Get "http://{THERE}/": {timeout_message}'
    assert took_s == pytest.approx(5, abs=0.1)


def test_response_is_decompressed_unless_encoding_was_requested():
    compressed = gzip.compress(b'{"status":"UP"}')
    reply = b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: %d\r\n\r\n%s" % (len(compressed), compressed)
    outcome, (request,) = get({"/": reply})
    assert outcome == (200, b'{"status":"UP"}', None)
    assert "Accept-Encoding: gzip\r\n" in request
    gzip_request = Request(url=f"http://{THERE}/", headers=(("Accept-Encoding", "gzip"),))
    assert send_requests({"/": reply}, gzip_request)[0] == [(200, compressed, None)]
    assert get({"/": reply[:-8]})[0][:2] == (200, b'{"status":"UP"}'), "the status counts"


def test_requests_share_no_state():
    reply = b"HTTP/1.1 200 OK\r\nSet-Cookie: a=b\r\nContent-Length: 0\r\n\r\n"
    request = Request(url=f"http://{THERE}/")
    _, requests, _ = send_requests({"/": reply}, request, request)
    assert len(requests) == 2
    assert requests[0] == requests[1]
    assert "Cookie" not in requests[1]


# --- what they are asked -------------------------------------------------------------------------------------------


def test_request_uses_given_options():
    header = (("Host", "virtual.example"), ("X-A", "1"), ("X-A", "2"), ("Content-Length", "77"))
    _, (raw_request,), _ = send_requests({"/a%20b?q=1%202": OK}, Request(
        url=f"http://me:pa%3Ass@{THERE}/a b?q=1 2#part", method="POST", headers=header, body=b"b=1",
    ))  # fmt: skip
    assert raw_request == (
        "POST /a%20b?q=1%202 HTTP/1.1\r\nHost: virtual.example\r\nX-A: 1\r\nX-A: 2\r\nContent-Length: 3\r\n"
        "Authorization: Basic bWU6cGE6c3M=\r\nAccept-Encoding: gzip\r\nConnection: close\r\n\r\nb=1"
    )


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("10.0.0.2:80/x", "first path segment in URL cannot contain colon: http:// is missing"),
        ("web.example/x", 'unsupported protocol scheme ""'),
        ("ftp://10.0.0.2/", 'unsupported protocol scheme "ftp"'),
        ("http:///x", "http: no Host in request URL"),
        ("http://a/\n", "net/url: invalid control character in URL"),
        ("http://a:b/", "Port could not be cast to integer value as 'b'"),
        ("http://nowhere.example/", "dial tcp: lookup nowhere.example: no such host"),
        ("http://10.0.0.2:81/", "dial tcp 10.0.0.2:81: connect: connection refused"),
    ],
)
def test_invalid_url_gives_go_style_error(url, reason):
    (outcome,), _, _ = send_requests({}, Request(url=url))
    assert outcome == f'Get "{url}": {reason}'


@pytest.mark.parametrize("header", [("A b", "c"), ("A", "b\r\nC: d"), ("", "x")])
def test_header_injection_is_prevented(header):
    (outcome,), requests, _ = send_requests({"/": OK}, Request(url=f"http://{THERE}/", headers=(header,)))
    assert "net/http: invalid header field" in outcome
    assert not requests


def test_dial_handles_ipv6_and_dead_first_address():
    names = {"six.example": ["fd00::2"], "two.example": ["10.0.0.9", THERE], "silent.example": ["10.9.9.9", THERE]}
    requests = [Request(url=f"http://{name}/") for name in names]
    outcomes, raw_requests, took_s = send_requests(
        {"/": OK}, *requests, names=names, servers=(THERE, "fd00::2"), timeout_s=10
    )
    assert outcomes == [(200, b"fine", None)] * 3
    assert len(raw_requests) == 3
    assert took_s < 12, "the address that says nothing has half of the time"


# --- redirects -----------------------------------------------------------------------------------------------------


def redirect_response(to, status=302):
    return b"HTTP/1.1 %d Moved\r\nLocation: %s\r\nContent-Length: 6\r\n\r\nmoved!" % (status, to.encode())


def test_cross_host_redirect_drops_authorization_and_host_headers():
    headers = (("Host", "virtual.example"), ("Authorization", "secret"), ("X-A", "1"))
    request = Request(url=f"http://{THERE}/a", method="POST", headers=headers, body=b"b")
    replies = {"/a": redirect_response("/b", 307), "/b": redirect_response(f"http://{THIRD}/c"), "/c": OK}
    outcomes, raw_requests, _ = send_requests(replies, request, servers=(THERE, THIRD))
    assert outcomes == [(200, b"fine", None)], "only the last body counts"
    first, second, third = raw_requests
    assert first.startswith("POST /a ") and second.startswith("POST /b ") and third.startswith("GET /c ")
    assert "Host: virtual.example" in second and "Authorization: secret" in second and second.endswith("\r\n\r\nb")
    assert f"Host: {THIRD}\r\n" in third and "secret" not in third and "X-A: 1" in third


def test_redirects_are_limited():
    outcome, requests = get({"/": redirect_response("/")})
    assert outcome == f'Get "http://{THERE}/": stopped after 10 redirects'
    assert len(requests) == 10
    assert get({"/": b"HTTP/1.1 302 Found\r\nContent-Length: 0\r\n\r\n"})[0] == (302, b"", None), "it leads nowhere"
    (outcome,), _, _ = send_requests({"/": redirect_response("/x")}, Request(url=f"http://{THERE}/", follows=False))
    assert outcome == (302, b"moved!", None)


# --- proxies -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("host", "no_proxy", "is_spared"),
    [
        ("localhost", "", True),
        ("127.0.0.1:9001", "", True),
        ("[::1]:80", "", True),
        ("10.1.2.3", "", False),
        ("10.1.2.3", "10.0.0.0/8", True),
        ("10.1.2.3", "192.168.0.0/16, 10.1.2.3", True),
        ("10.1.2.3:81", "10.1.2.3:80", False),
        ("10.1.2.3:81", "10.1.2.3:81", True),
        ("[fd00::1]:81", "[fd00::1]:81", True),
        ("web.example", "EXAMPLE", True),
        ("web.example", "web.example", True),
        ("web.example", ".example", True),
        ("web.example", ".web.example", False),
        ("web.example", "*.example:80", True),
        ("myweb.example", "web.example", False),
        ("web.example", "*", True),
    ],
)
def test_proxy_is_bypassed_for_loopback_and_no_proxy_hosts(host, no_proxy, is_spared):
    proxies = Proxies({"http_proxy": "proxy.example:3128", "NO_PROXY": no_proxy})
    assert (proxies.for_url(parse(f"http://{host}/")) is None) == is_spared


def test_unsupported_proxy_scheme_raises_bad_url():
    with pytest.raises(BadURL, match="unsupported protocol scheme"):
        Proxies({"HTTP_PROXY": "ftp://10.0.0.1"}).for_url(parse("http://a/"))


def test_proxy_request_uses_absolute_url():
    environ = {"HTTP_PROXY": f"http://me:secret@{THERE}"}
    outcomes, (raw_request,), _ = send_requests(
        {"http://web.example:81/x": OK}, Request(url="http://web.example:81/x"), environ=environ
    )
    assert outcomes == [(200, b"fine", None)]
    assert "Host: web.example:81\r\n" in raw_request
    assert "Proxy-Authorization: Basic bWU6c2VjcmV0\r\n" in raw_request


def test_refused_proxy_tunnel_gives_proxyconnect_error():
    refusal = b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n"
    environ = {"HTTPS_PROXY": f"http://{THERE}"}
    (outcome,), (raw_request,), _ = send_requests(
        {"web.example:443": refusal}, Request(url="https://web.example/"), environ=environ
    )
    assert outcome == 'Get "https://web.example/": proxyconnect tcp: 403 Forbidden'
    assert raw_request.startswith("CONNECT web.example:443 HTTP/1.1\r\nHost: web.example:443\r\n")


# --- what is kept --------------------------------------------------------------------------------------------------


def test_body_head_and_tail_are_kept():
    for kind, expected in ((HeadBuffer, b"abc"), (TailBuffer, b"xyz")):
        body = kind(3)
        for chunk in (b"ab", b"cdefghijklm", b"n", b"opqrstuvwxyz"):
            body.feed(chunk)
        assert (body.data, body.total) == (expected, 26)
        assert kind(0).data == b""


def test_requests_run_concurrently():
    """No request waits for another."""

    async def scenario(world):
        client_env, server_env = (make_env(world, world.host(name)) for name in (HERE, THERE))
        server, client = WebServer({"/hangs": None, "/": OK}), make_client(client_env)
        await server.start(server_env, THERE, 80)
        hanging = [
            asyncio.create_task(client.ask(Request(url=f"http://{THERE}/hangs"), HeadBuffer(0), timeout_s=50))
            for _ in range(300)
        ]
        await asyncio.sleep(1)
        started_at = world.loop.time()
        assert (await client.ask(Request(url=f"http://{THERE}/"), HeadBuffer(0), timeout_s=5)).status == 200
        assert world.loop.time() - started_at < 0.1
        for task in hanging:
            task.cancel()
        await asyncio.gather(*hanging, return_exceptions=True)
        await server.stop()

    run_sim(1, scenario)
