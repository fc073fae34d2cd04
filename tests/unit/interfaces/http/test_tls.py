"""HTTPS: whose connections reach the API, what the others are told, and that none of them disturbs the rest."""

import asyncio
import contextlib
import ssl

import pytest

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.interfaces.http.server import transport
from pyconsul_agent.tls.contexts import AgentTLS, TLSSettings, load_contexts
from pyconsul_agent.tls.stream import upgrade_to_tls
from tests.support.certificates import Authority
from tests.support.memory_files import MemoryFiles
from tests.unit.interfaces.http.bench import SERVER, serve

CA, OTHER = Authority("ours"), Authority("another")
PORT = 8501
REQUEST = b"GET /v1/echo HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"


def make_tls_files():
    pairs = {"server": CA.sign("localhost"), "client": CA.sign("client"), "stranger": OTHER.sign("localhost")}
    contents = {"ca": CA.pem, "other-ca": OTHER.pem}
    for name, pair in pairs.items():
        contents[name], contents[f"{name}-key"] = pair
    return MemoryFiles(contents)


FILES = make_tls_files()


def make_agent_tls(certificate="server", ca="ca", **settings):
    pair = {"cert_file": certificate, "key_file": f"{certificate}-key"} if certificate else {}
    return AgentTLS(load_contexts(FILES, TLSSettings(), TLSSettings(ca_file=ca, **pair, **settings)))


def client(certificate="", ca="ca"):
    settings = TLSSettings(
        ca_file=ca, cert_file=certificate, key_file=f"{certificate}-key" if certificate else "", verify_outgoing=True
    )
    return load_contexts(FILES, settings, TLSSettings()).rpc_calls


def with_https(agent_tls, scenario, **options):
    """Run `scenario(bench)` with HTTPS beside HTTP; what it returned, and what was warned of."""
    warnings = []

    async def whole(bench):
        bench.log.warn = lambda message, **pairs: warnings.append((message, pairs))
        await bench.server.start([("0.0.0.0", PORT)], tls=agent_tls)
        return await scenario(bench)

    return serve(whole, **options), warnings


async def dial(bench, host="10.0.0.2"):
    return await open_stream(bench.world.network.host(host), SERVER, PORT)


async def https_request(bench, context, request=REQUEST, host="10.0.0.2"):
    """The answer over TLS; the error's text when there is none."""
    streams = await dial(bench, host)
    try:
        reader, writer = await upgrade_to_tls(streams, context)
        writer.write(request)
        return await reader.read()
    except OSError as error:
        return str(error)
    finally:
        streams[1].transport.abort()


@pytest.mark.parametrize("certificate", ["", "client"])
def test_https_request_succeeds_with_or_without_client_certificate(certificate):
    answer, warnings = with_https(make_agent_tls(), lambda bench: https_request(bench, client(certificate)))
    assert answer.startswith(b"HTTP/1.1 200 OK")
    assert answer.endswith(b"/v1/echo")
    assert warnings == []


@pytest.mark.parametrize(
    ("certificate", "told", "logged"),
    [
        ("client", None, None),
        ("", "remote error: tls: certificate required", "tls: client didn't provide a certificate"),
        ("stranger", "remote error: tls: unknown certificate authority",
         "x509: certificate signed by unknown authority"),
    ],
)  # fmt: skip
def test_verify_incoming_requires_client_certificate(certificate, told, logged):
    answer, warnings = with_https(
        make_agent_tls(verify_incoming=True), lambda bench: https_request(bench, client(certificate))
    )
    if told is None:
        assert answer.startswith(b"HTTP/1.1 200 OK")
        assert warnings == []
    else:
        assert answer == told
        [(message, pairs)] = warnings
        assert (message, pairs["error"]) == ("TLS handshake failed", logged)
        assert pairs["from_"].startswith("10.0.0.2:")


def test_handshake_fails_with_unrecognized_name_if_agent_has_no_certificate():
    answer, _ = with_https(make_agent_tls("", ca=""), lambda bench: https_request(bench, client()))
    assert "UNRECOGNIZED_NAME" in answer


def test_plain_http_on_https_port_gets_error():
    async def scenario(bench):
        reader, writer = await dial(bench)
        writer.write(REQUEST)
        answer = await reader.read()
        writer.close()
        return answer

    answer, [(_, pairs)] = with_https(make_agent_tls(), scenario)
    assert answer == b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"
    assert pairs["error"] == "first record does not look like a TLS handshake"


def test_non_tls_bytes_close_connection_silently():
    async def scenario(bench):
        reader, writer = await dial(bench)
        writer.write(b"\x00\x01\x02")
        answer = await reader.read()
        writer.close()
        return answer

    assert with_https(make_agent_tls(), scenario)[0] == b""


@pytest.mark.parametrize("begun", [b"", b"\x16\x03\x01\x02\x00"], ids=["silent", "half a greeting"])
@pytest.mark.parametrize("mine", [make_agent_tls(), make_agent_tls("", ca="")], ids=["certificate", "no certificate"])
def test_handshake_times_out(mine, begun):
    async def scenario(bench):
        reader, writer = await dial(bench)
        writer.write(begun)
        start = bench.world.loop.time()
        with contextlib.suppress(OSError):
            await reader.read()
        writer.close()
        return bench.world.loop.time() - start

    elapsed_s, warnings = with_https(mine, scenario, handshake_timeout_s=5.0)
    if mine.now.https is None and begun:
        assert elapsed_s < 1
    else:
        assert 4.9 < elapsed_s < 5.1
        assert [pairs["error"] for _, pairs in warnings] == ["TLS handshake timed out"] * bool(mine.now.https)


@pytest.mark.parametrize(
    ("limit", "is_separate", "admitted", "plain_status"),
    [
        pytest.param(2, True, 5, b"200", id="not set"),
        pytest.param(1, False, 1, b"429", id="lowered"),
        pytest.param(2, False, 2, b"429", id="set to the default"),
        pytest.param(3, False, 5, b"200", id="raised"),
        pytest.param(6, False, 6, b"200", id="raised above the default for HTTPS"),
    ],
)
def test_https_connections_can_have_their_own_limit(monkeypatch, limit, is_separate, admitted, plain_status):
    monkeypatch.setattr(transport, "CONNECTIONS_PER_CLIENT_MAX", 2)
    monkeypatch.setattr(transport, "HTTPS_CONNECTIONS_PER_CLIENT_MAX", 5)  # real handshakes are slow
    writers = []

    async def status_on(reader, writer):
        writers.append(writer)
        writer.write(b"GET /v1/echo HTTP/1.1\r\nHost: x\r\n\r\n")
        return (await reader.readline()).split()[1]

    async def https_status(bench):
        return await status_on(*await upgrade_to_tls(await dial(bench), client()))

    async def scenario(bench):
        assert [await https_status(bench) for _ in range(admitted + 1)] == [b"200"] * admitted + [b"429"]
        assert bench.server.is_refusing
        plain_streams = await open_stream(bench.world.network.host("10.0.0.2"), SERVER, 8500)
        assert await status_on(*plain_streams) == plain_status
        writers[0].transport.abort()
        await asyncio.sleep(1)
        assert not bench.server.is_refusing
        assert await https_status(bench) == b"200"
        for writer in writers:
            writer.transport.abort()

    with_https(make_agent_tls(), scenario, connections_per_client=limit, has_default_limits=is_separate)


@pytest.mark.gate
def test_thousands_of_half_open_handshakes_leave_others_unaffected():
    async def scenario(bench):
        connections = []
        for number in range(3000):
            connections.append(await dial(bench, f"10.0.1.{number % 4}"))
            connections[-1][1].write(b"\x16\x03\x01\x02\x00")
        await asyncio.sleep(0.1)
        under_way = len(bench.server._handshakes[0]._under_way)
        start = bench.world.loop.time()
        answer = await https_request(bench, client())
        elapsed_s = bench.world.loop.time() - start
        await asyncio.sleep(6)
        left = len(bench.server._handshakes[0]._under_way)
        for _, writer in connections:
            writer.transport.abort()
        return under_way, answer, elapsed_s, left

    (under_way, answer, elapsed_s, left), warnings = with_https(make_agent_tls(), scenario, connections_per_client=200)
    assert under_way == 4 * 200
    assert answer.startswith(b"HTTP/1.1 200 OK")
    assert elapsed_s < 0.05
    assert left == 0
    assert len(warnings) < 20


def test_connections_survive_certificate_change():
    keep = REQUEST.replace(b"Connection: close\r\n", b"")

    async def scenario(bench):
        reader, writer = await upgrade_to_tls(await dial(bench), client())
        writer.write(keep)
        before = await reader.readuntil(b"/v1/echo")
        agent_tls.now = make_agent_tls("stranger").now
        writer.write(keep)
        after = await reader.readuntil(b"/v1/echo")
        writer.close()
        return before == after, await https_request(bench, client()), await https_request(bench, client(ca="other-ca"))

    agent_tls = make_agent_tls()
    (survived, old, new), _ = with_https(agent_tls, scenario)
    assert survived
    assert "certificate verify failed" in old
    assert new.startswith(b"HTTP/1.1 200 OK")


def test_tls_version_below_minimum_is_rejected():
    old = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    old.load_verify_locations(cadata=CA.pem)
    old.check_hostname = False
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    answer, [(_, pairs)] = with_https(make_agent_tls(min_version="tls13"), lambda bench: https_request(bench, old))
    assert "PROTOCOL_VERSION" in answer
    assert pairs["error"] == "tls: the other side offered only unsupported versions"
