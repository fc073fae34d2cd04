"""Checks reach the servers that Go's dialer and client reach, and their errors name the cause."""

import asyncio
import gzip
import ssl
from contextlib import suppress
from types import SimpleNamespace

import h2.config
import h2.connection
import h2.events
import pytest

from pyconsul_agent.agent.checks.runners import create_probe, split_address
from pyconsul_agent.env import dialing
from pyconsul_agent.env.net_errors import error_text
from pyconsul_agent.env.real import real_env
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.tls.contexts import CheckTLS, TLSMaterial, TLSSettings
from tests.support.certificates import Authority
from tests.support.checks import make_tools
from tests.support.loops import run_async, until_clean

CERTIFICATE, KEY = Authority("ours").sign("web.example")
MATERIAL = TLSMaterial(TLSSettings(), [], [ssl.PEM_cert_to_DER_cert(CERTIFICATE)], KEY)
RESPONSES = {
    b"/busy": [(":status", "429")],
    b"/moved": [(":status", "302"), ("location", "/")],
    b"/zipped": [(":status", "200"), ("content-encoding", "gzip")],
    b"/short": [(":status", "200"), ("content-length", "1000")],
}


async def http1(reader, writer):
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
    await reader.read()


async def http2(reader, writer):
    """Respond with the request's authority and the length of its body."""
    connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
    connection.initiate_connection()
    length = 0
    while data := await reader.read(65536):
        for event in connection.receive_data(data):
            if isinstance(event, h2.events.RequestReceived):
                headers = dict(event.headers)
                path = headers[b":path"]
            elif isinstance(event, h2.events.DataReceived):
                length += len(event.data)
                connection.acknowledge_received_data(len(event.data), 1)
            elif isinstance(event, h2.events.StreamEnded) and path == b"/reset":
                connection.reset_stream(1, 2)
            elif isinstance(event, h2.events.StreamEnded) and path == b"/http1":
                connection.reset_stream(1, 13)  # HTTP_1_1_REQUIRED
            elif isinstance(event, h2.events.StreamEnded):
                body = b"%b %d" % (headers[b":authority"], length)
                connection.send_headers(1, RESPONSES.get(path, [(":status", "200")]))
                connection.send_data(1, gzip.compress(body) if path == b"/zipped" else body, end_stream=True)
        writer.write(connection.data_to_send())


def run_check(handler, context, target, *, kind="http", proxy="", runs=1, timeout_s=60, **fields):
    """Return the last result of a check. In `target` and `proxy`, `{}` stands for the server's address."""

    async def serve(reader, writer):
        with suppress(OSError):  # the check closes as soon as it has a result
            await handler(reader, writer)
        writer.close()

    async def main():
        env = real_env()
        server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        check = CheckType(timeout=duration(timeout_s), tls_skip_verify=True, **{kind: target.format(address)}, **fields)
        environ = dict.fromkeys(("HTTP_PROXY", "HTTPS_PROXY"), proxy.format(address))
        probe = create_probe(check, make_tools(env, environ=environ), 4096)
        try:
            results = [await probe() for _ in range(runs)]
            await until_clean()
            return results[-1]
        finally:
            server.close()
            await env.blocking.close()

    return run_async(main())


@pytest.mark.parametrize(
    ("path", "body_bytes", "status", "ending"),
    [
        ("/", 0, "passing", "200 OK Output: web 0"),
        ("/", 200_000, "passing", "Output: web 200000"),
        ("/busy", 0, "warning", "429 Too Many Requests Output: web 0"),
        ("/moved", 5, "passing", "200 OK Output: web 0"),
        ("/zipped", 0, "passing", "Output: web 0"),
        ("/short", 0, "passing", "200 OK Output: "),
        ("/reset", 0, "critical", "INTERNAL_ERROR"),
    ],
)
def test_https_check_speaks_http2(path, body_bytes, status, ending):
    context = MATERIAL.server(verify=False, alpn=("h2",))
    header = {"Host": ("web",), "Keep-Alive": ("1",)}
    result = run_check(http2, context, "https://{}" + path, method="POST", body="x" * body_bytes, header=header)
    assert result.status == status
    assert result.output.endswith(ending)


def test_https_check_falls_back_if_the_server_requires_http1():
    async def server(reader, writer):
        is_http2 = writer.get_extra_info("ssl_object").selected_alpn_protocol() == "h2"
        await (http2 if is_http2 else http1)(reader, writer)

    result = run_check(server, MATERIAL.server(verify=False, alpn=("h2", "http/1.1")), "https://{}/http1")
    assert result.status == "passing"


def test_h2ping_needs_no_alpn():
    assert run_check(http2, MATERIAL.server(verify=False), "{}", kind="h2ping").status == "passing"


@pytest.mark.parametrize("material", [None, MATERIAL])
def test_checks_set_their_own_cipher_suites(material):
    context = CheckTLS(material).context(verify=True, is_check=True)
    offered = {cipher["name"] for cipher in context.get_ciphers()}
    assert offered >= {"ECDHE-RSA-AES128-SHA", "ECDHE-ECDSA-AES256-SHA", "AES128-GCM-SHA256", "AES256-SHA"}
    assert context.security_level == 1
    assert context.minimum_version == ssl.TLSVersion.TLSv1_2


def test_every_run_makes_a_full_handshake():
    context = MATERIAL.server(verify=False)
    assert run_check(http1, context, "https://{}/", runs=3).status == "passing"
    assert context.session_stats()["accept_good"] == 3
    assert context.session_stats()["hits"] == 0


def test_only_the_first_use_of_a_context_needs_a_thread():
    calls = []

    async def blocking(function):
        calls.append(function)
        return function()

    tls = CheckTLS()
    for _ in range(3):
        run_async(tls.cached_context(blocking, "h2", verify=False, is_check=True))
    assert len(calls) == 1


def test_tls_code_is_not_read_as_an_errno():
    error = ssl.SSLError(1, "[SSL] tlsv1 alert no application protocol (_ssl.c:992)")
    assert error_text(error) == "tls: tlsv1 alert no application protocol"


def test_negative_timeout_selects_the_default():
    assert run_check(http1, None, "http://{}/", timeout_s=-1).status == "passing"


def test_port_may_be_a_name(monkeypatch):
    monkeypatch.setattr("socket.getservbyname", {"ssh": 22}.get)
    assert split_address("web:ssh") == ("web", 22)


@pytest.mark.parametrize("target", ["[fd00::1]:21000", "fd00::1:21000"])  # a sidecar's default check has no brackets
def test_target_may_be_an_ipv6_address(target):
    assert split_address(target) == ("fd00::1", 21000)


def test_check_goes_through_an_https_proxy():
    async def proxy(reader, writer):
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"CONNECT web.example:443 ")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await writer.start_tls(MATERIAL.server(verify=False, alpn=("h2",)))
        await http2(reader, writer)

    result = run_check(proxy, MATERIAL.server(verify=False), "https://web.example/", proxy="https://{}")
    assert result.output.endswith("200 OK Output: web.example 0")


@pytest.mark.parametrize(("failure", "text"), [(0, "200 OK"), (5, "socks connect: connection refused")])
@pytest.mark.parametrize("scheme", ["socks5", "socks5h"])
def test_check_goes_through_a_socks_proxy(scheme, failure, text):
    async def proxy(reader, writer):
        for request, reply in (
            (b"\5\2\0\2", b"\5\2"),
            (b"\1\2me\3a:b", b"\1\0"),
            (b"\5\1\0\3\x0bweb.example\0\x50", bytes([5, failure, 0, 1]) + bytes(6)),
        ):
            assert await reader.readexactly(len(request)) == request
            writer.write(reply)
        if not failure:
            await http1(reader, writer)

    assert text in run_check(proxy, None, "http://web.example/", proxy=scheme + "://me:a%3Ab@{}").output


def test_silent_addresses_do_not_delay_the_other_family(monkeypatch):
    abandoned = []

    async def resolve(host):
        return ["192.0.2.1", "192.0.2.2", "2001:db8::1"]

    async def open_stream(net, address, port, **options):
        if ":" in address:
            return address
        try:
            return await asyncio.Future()
        finally:
            abandoned.append(address)

    async def main():
        stream = await dialing.open_by_name(None, SimpleNamespace(resolve=resolve), "web", 80, timeout_s=60)
        await until_clean()
        return stream

    monkeypatch.setattr(dialing, "open_stream", open_stream)
    assert run_async(main()) == "2001:db8::1"
    assert abandoned == ["192.0.2.1"]
