"""The server port with TLS: who gets in by which first byte, and what callers with other settings are told.

The answers in the tables were recorded from Consul 1.10.11 (conformance/golden/tls).
"""

import asyncio
import contextlib
import ssl
from unittest.mock import patch

import pytest

from pyconsul_agent.errors import DialError
from pyconsul_agent.runtime.rpc import snapshots
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.runtime.rpc.requests import RPCLimits
from pyconsul_agent.structs.methods import STATUS_PING, Empty
from pyconsul_agent.structs.requests import SnapshotRequest, SnapshotResponse
from pyconsul_agent.structs.snapshot import SAVE, empty_archive
from pyconsul_agent.tls.contexts import AgentTLS
from pyconsul_agent.tls.stream import upgrade_to_tls
from pyconsul_agent.wire import msgpack, netrpc
from pyconsul_agent.wire.netrpc import FirstByte
from tests.support.memory_net import run
from tests.unit.runtime.rpc_tls_support import OK, SERVER_ADDRESS, VERIFYING_TLS, make_agent_tls, query_leader, world

NO_TLS = AgentTLS()


# --- mixed settings -------------------------------------------------------------------------------------------------

NO_CERTIFICATE = "rpc error getting client: failed to get conn: remote error: tls: unrecognized name"
CUT = "rpc error "
OTHER_CA = "rpc error getting client: failed to get conn: x509: certificate signed by unknown authority"
OTHER_NAME = "rpc error getting client: failed to get conn: x509: certificate is not valid for server.dc1.consul"

SERVERS = {
    "no TLS": NO_TLS,
    "certificates, nothing verified": make_agent_tls("server"),
    "verify_incoming": make_agent_tls("server", verify_incoming=True, verify_outgoing=True),
    "verify_incoming, not a server's certificate": make_agent_tls("client", verify_incoming=True, verify_outgoing=True),
}
CLIENTS = {
    "nothing": NO_TLS,
    "certificates, no verify_outgoing": make_agent_tls("client"),
    "verify_outgoing, CA only": make_agent_tls(verify_outgoing=True),
    "verify_outgoing": make_agent_tls("client", verify_outgoing=True),
    "verify_server_hostname": make_agent_tls("client", verify_outgoing=True, verify_server_hostname=True),
    "another CA": make_agent_tls("stranger", ca="other-ca", verify_outgoing=True),
}
ANSWERS = {
    "no TLS": (OK, OK, NO_CERTIFICATE, NO_CERTIFICATE, NO_CERTIFICATE, NO_CERTIFICATE),
    "certificates, nothing verified": (OK, OK, OK, OK, OK, OTHER_CA),
    "verify_incoming": (CUT, CUT, CUT, OK, OK, OTHER_CA),
    "verify_incoming, not a server's certificate": (CUT, CUT, CUT, OK, OTHER_NAME, OTHER_CA),
}


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("server", SERVERS)
def test_tls_setting_combinations_connect_or_report_reason(server, client):
    async def main():
        async with world(SERVERS[server]) as harness:
            return await query_leader(harness, CLIENTS[client])

    answer, expected = run(main()), ANSWERS[server][list(CLIENTS).index(client)]
    assert answer.startswith(expected) if expected == CUT else answer == expected


@pytest.mark.parametrize(
    ("certificate", "text"),
    [
        ("wildcard", OK),
        ("for servers only", OK),
        ("dc2", "x509: certificate is not valid for server.dc1.consul"),
        ("expired", "x509: certificate has expired or is not yet valid"),
        ("future", "x509: certificate has expired or is not yet valid"),
        ("for clients only", "x509: certificate specifies an incompatible key usage"),
        ("stranger", "x509: certificate signed by unknown authority"),
    ],
)
def test_client_reports_invalid_server_certificate(certificate, text):
    async def main():
        async with world(make_agent_tls(certificate)) as harness:
            return await query_leader(harness, CLIENTS["verify_server_hostname"])

    assert run(main()).endswith(text)


@pytest.mark.parametrize(
    ("certificate", "text"),
    [
        ("expired", "x509: certificate has expired or is not yet valid"),
        ("future", "x509: certificate has expired or is not yet valid"),
        ("for servers only", "x509: certificate specifies an incompatible key usage"),
        ("stranger", "x509: certificate signed by unknown authority"),
        ("", "tls: client didn't provide a certificate"),
    ],
)
def test_server_logs_invalid_client_certificate(certificate, text):
    async def main():
        async with world(VERIFYING_TLS) as harness:
            answer = await query_leader(harness, make_agent_tls(certificate, verify_outgoing=True))
            return answer, [line for line in harness.log.lines if line[0] == "error"]

    answer, lines = run(main())
    assert answer.startswith(CUT)
    [(_, message, pairs)] = lines
    assert (message, pairs["error"]) == ("failed to read byte", text)
    assert pairs["peer"].startswith("127.0.0.2:")


def test_remote_servers_are_verified_by_their_datacenter_name():
    async def main():
        async with world(make_agent_tls("dc2")) as harness:
            client = CLIENTS["verify_server_hostname"]
            remote = ServerAddress("srv1", "127.0.0.1", 8300, "dc2")
            return await query_leader(harness, client), await query_leader(harness, client, remote)

    local, remote = run(main())
    assert local.endswith("x509: certificate is not valid for server.dc1.consul")
    assert remote == OK


# --- first bytes ----------------------------------------------------------------------------------------------------


def unverified_context(certificate="", *, alpn=()):
    """A context of somebody who checks nothing."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if certificate:
        client_context = make_agent_tls(certificate, verify_outgoing=True).now.rpc_calls
        assert client_context is not None
        client_context.check_hostname, client_context.verify_mode = False, ssl.CERT_NONE
        context = client_context
    if alpn:
        context.set_alpn_protocols(alpn)
    return context


async def call_raw(world, outer, context, inner, method="Status.Ping"):
    """What comes back for one call, after these bytes before and inside TLS; nothing when it was cut."""
    reader, writer = await world.dial()
    writer.write(outer)
    try:
        if context is not None:
            reader, writer = await upgrade_to_tls((reader, writer), context)
        writer.write(inner + netrpc.encode_request(1, method, b"\x80"))
        return await reader.read(4096)
    except OSError:
        return b""
    finally:
        writer.close()


PONG = netrpc.encode_response(netrpc.RequestHeader(1, "Status.Ping"), b"\x80")
CLIENT = unverified_context("client")


@pytest.mark.parametrize(
    ("outer", "context", "inner", "answer", "logged"),
    [
        (b"", None, b"\x00", b"", "Non-TLS connection attempted with VerifyIncoming set"),
        (b"", None, b"\x04", b"", "Non-TLS connection attempted with VerifyIncoming set"),
        (b"\x03", CLIENT, b"\x00", PONG, None),
        (b"\x03", CLIENT, b"\x03", b"", "TLS connection attempting to establish inner TLS connection"),
        (b"\x03", CLIENT, b"\x07", b"", "TLS connection attempting to establish inner TLS connection"),
        (b"\x03", CLIENT, b"\x42", b"", "unrecognized RPC byte"),
        (b"", unverified_context("client", alpn=["consul/rpc-single"]), b"", PONG, None),
        (b"", CLIENT, b"", b"", "TLS connection did not negotiate an ALPN protocol"),
        (b"", unverified_context("client", alpn=["h2"]), b"", b"", "TLS connection did not negotiate an ALPN protocol"),
        (b"", unverified_context(alpn=["consul/rpc-single"]), b"", b"", "failed to read byte"),
    ],
    ids=[
        "0", "4", "3 0", "3 3", "3 7", "3 x", "native", "native without ALPN", "native, other ALPN",
        "native without certificate",
    ],
)  # fmt: skip
def test_protocol_bytes_are_enforced_with_full_verification(outer, context, inner, answer, logged):
    async def main():
        async with world(VERIFYING_TLS) as harness:
            return await call_raw(harness, outer, context, inner), harness.log.messages("error")

    assert run(main()) == (answer, [logged] if logged else [])


@pytest.mark.parametrize(
    ("method", "text"),
    [
        ("Status.Ping", b"rpc: can't find service Status.Ping"),
        ("KVS.Get", b"rpc: can't find service KVS.Get"),
        ("AutoEncrypt.Sign", b"Connect must be enabled in order to use this endpoint"),
        ("AutoConfig.InitialConfiguration", b"Auto Config is disabled"),
    ],
)
def test_client_without_certificate_can_only_request_one(method, text):
    async def main():
        async with world(VERIFYING_TLS) as harness:
            answer = await call_raw(harness, b"\x07", unverified_context(), b"", method)
            assert harness.service.peers == []
            return answer

    assert text in run(main())


# --- raft -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("certificate", "verified", "served"),
    [
        ("server", True, True),
        ("wildcard", True, True),
        ("client", True, False),
        ("dc2", True, False),
        ("client", False, True),
    ],
)
def test_raft_requires_local_server_certificate(certificate, verified, served):
    """CVE-2021-37219: a client's certificate made a leader."""
    received = []

    async def raft(reader, writer, peer):
        received.append(await reader.readexactly(3))

    async def main():
        server_tls = make_agent_tls(
            "server", verify_incoming=True, verify_outgoing=True, verify_server_hostname=verified
        )
        async with world(server_tls, raft_accept=raft) as harness:
            with contextlib.suppress(DialError, ConnectionError):
                dialer = ServerDialer(
                    harness.net, tls=make_agent_tls(certificate, verify_outgoing=True), datacenter="dc1"
                )
                reader, writer = await dialer.open(FirstByte.RAFT, SERVER_ADDRESS.host, SERVER_ADDRESS.port)
                writer.write(b"abc")
                assert await reader.read() == b""
                writer.close()
            return harness.log.messages("error")

    errors = run(main())
    assert received == ([b"abc"] if served else [])
    refusal = (
        "AuthorizeServerConn failed certificate validation for certificate with a SAN.DNSName of server.dc1.consul"
    )
    assert errors == ([] if served else [refusal])


def test_all_rpc_port_protocols_use_tls():
    async def echo(reader, writer, peer):
        writer.write(await reader.read())
        await writer.drain()

    async def main():
        async with world(VERIFYING_TLS, raft_accept=echo, snapshot=echo, grpc=echo) as harness:
            dialer = ServerDialer(harness.net, tls=VERIFYING_TLS, datacenter="dc1")
            for protocol in (FirstByte.RAFT, FirstByte.SNAPSHOT, FirstByte.GRPC):
                reader, writer = await dialer.open(protocol, SERVER_ADDRESS.host, SERVER_ADDRESS.port)
                writer.write(b"x" * 300_000)
                writer.write_eof()
                assert await reader.read() == b"x" * 300_000
                writer.close()

    run(main())


def test_request_to_save_a_snapshot_is_sent_in_one_piece_with_its_half_close():
    """Consul reads only the request. A half-close that comes later stays unread, so Consul's close becomes a reset."""
    request = SnapshotRequest(datacenter="dc1", op=SAVE)
    pieces = []
    open_connection = ServerDialer.open

    async def serve(reader, writer, peer):
        assert await reader.read() == msgpack.encode(request)
        writer.write(msgpack.encode(SnapshotResponse()) + b"archive")
        await writer.drain()

    async def open_and_record(*arguments, **options):
        reader, writer = await open_connection(*arguments, **options)
        socket = writer.transport._lower_transport
        write = socket.write
        socket.write = lambda data: (pieces.append(data), write(data))
        return reader, writer

    async def main():
        async with world(VERIFYING_TLS, snapshot=serve) as harness:
            dialer = ServerDialer(harness.net, tls=VERIFYING_TLS, datacenter="dc1")
            with patch.object(ServerDialer, "open", open_and_record):
                answer = await snapshots.call(dialer, harness.log, SERVER_ADDRESS, request, empty_archive())
            assert len(pieces) == 1
            assert b"".join([chunk async for chunk in answer.archive]) == b"archive"
            await answer.archive.aclose()

    run(main())


# --- those who disturb ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("begun", [b"", b"\x03", b"\x03\x16\x03\x01", b"\x07", b"\x16"], ids=bytes.hex)
def test_incomplete_handshake_times_out(begun):
    async def main():
        async with world(VERIFYING_TLS, limits=RPCLimits(handshake_timeout_s=5.0)) as harness:
            reader, writer = await harness.dial()
            writer.write(begun)
            start = harness.clock.monotonic()
            with contextlib.suppress(ConnectionError):
                assert await reader.read() == b""
            elapsed_s = harness.clock.monotonic() - start
            writer.close()
            return (
                elapsed_s,
                await query_leader(harness, VERIFYING_TLS),
                [pairs.get("error") for _, _, pairs in harness.log.lines],
            )

    elapsed_s, answer, errors = run(main())
    assert 4.9 < elapsed_s < 5.1
    assert answer == OK
    assert begun == b"" or errors[0] == "TLS handshake timed out"


def test_non_tls_bytes_are_logged_with_sender():
    async def main():
        async with world(VERIFYING_TLS) as harness:
            reader, writer = await harness.dial()
            writer.write(b"\x03GET / HTTP/1.1\r\n\r\n")
            await reader.read()
            writer.close()
            return harness.log.lines[-1]

    level, message, pairs = run(main())
    assert (level, message) == ("error", "failed to read byte")
    assert pairs["error"] == "first record does not look like a TLS handshake"
    assert pairs["peer"].startswith("127.0.0.2:")


def test_unresponsive_server_handshake_times_out():
    async def main():
        async with world(NO_TLS) as harness:
            await harness.server.close()
            harness.network["127.0.0.1", 8300] = asyncio.Protocol
            return await query_leader(harness, VERIFYING_TLS)

    assert run(main()).endswith("dial tcp 127.0.0.1:8300: i/o timeout")


def test_hosts_failing_verify_incoming_are_logged_hourly():
    """So that the last step of switching TLS on is safe to take."""

    async def main():
        async with world(make_agent_tls("server")) as harness:
            for _ in range(3):
                assert await query_leader(harness, NO_TLS) == OK
            assert await query_leader(harness, make_agent_tls("client", verify_outgoing=True)) == OK
            first_messages = harness.log.messages("info")
            await asyncio.sleep(3600)
            assert await query_leader(harness, NO_TLS) == OK
            return first_messages, harness.log.messages("info")

    first_messages, later_messages = run(main())
    assert first_messages == ["connection without TLS; verify_incoming would refuse it"]
    assert len(later_messages) == 2


def test_handshake_failure_logs_are_rate_limited():
    async def main():
        async with world(VERIFYING_TLS) as harness:
            for _ in range(150):
                assert (await query_leader(harness, NO_TLS)).startswith(CUT)
            return [pairs.get("count") for level, _, pairs in harness.log.lines if level == "error"]

    assert run(main()) == [None] * 10 + [100]


# --- reload ---------------------------------------------------------------------------------------------------------


def test_new_contexts_apply_only_to_new_connections():
    async def main():
        server_tls, client_tls = make_agent_tls("server"), make_agent_tls("client", verify_outgoing=True)
        async with world(server_tls) as harness:
            pool = RPCPool(ServerDialer(harness.net, tls=client_tls, datacenter="dc1"), harness.clock, harness.log)
            assert await pool.call(SERVER_ADDRESS, STATUS_PING, Empty()) == Empty()
            server_tls.now = make_agent_tls("stranger", ca="other-ca", verify_incoming=True).now
            assert await pool.call(SERVER_ADDRESS, STATUS_PING, Empty()) == Empty()
            assert (await query_leader(harness, client_tls)) == OTHER_CA
            client_tls.now = make_agent_tls("stranger", ca="other-ca", verify_outgoing=True).now
            assert (await query_leader(harness, client_tls)) == OK
            await pool.close()

    run(main())
