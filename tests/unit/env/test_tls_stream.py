"""TLS over a connection that exists already: nothing is lost, and its end is told as TCP tells it."""

import asyncio
import contextlib
import ssl
from unittest.mock import Mock, patch

import pytest

from pyconsul_agent.env.base import open_stream, serve_streams
from pyconsul_agent.env.real import real_env
from pyconsul_agent.tls.pem import load_key_pair
from pyconsul_agent.tls.stream import upgrade_to_tls
from tests.support.certificates import Authority
from tests.support.loops import run_async
from tests.support.memory_net import MemoryNet, run

CA = Authority()
BIG = bytes(range(256)) * 12_000


def server_context():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    certificate, key = CA.sign("localhost")
    load_key_pair(context, [ssl.PEM_cert_to_DER_cert(certificate)], key)
    return context


def client_context():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=CA.pem)
    return context


@contextlib.asynccontextmanager
async def connected(net, other_net=None, host="127.0.0.1", port=0):
    """Two ends of a connection, before TLS."""
    accepted = asyncio.get_running_loop().create_future()

    async def accept(reader, writer):
        accepted.set_result((reader, writer))

    listener = await serve_streams(net, accept, host, port)
    client_streams = await open_stream(other_net or net, *listener.local)
    server_streams = await accepted
    try:
        yield client_streams, server_streams
    finally:
        for _, writer in (client_streams, server_streams):
            writer.transport.abort()
        await listener.close()


async def shaken(here, server_streams, **options):
    """Both ends after the handshake."""
    return await asyncio.gather(
        upgrade_to_tls(here, client_context(), server_name="localhost", **options),
        upgrade_to_tls(server_streams, server_context(), server_side=True),
    )


def in_memory(test):
    """Run a test of two ends in memory and virtual time."""

    def run_test():
        async def main():
            network = {}
            async with connected(MemoryNet("a", network), MemoryNet("b", network), "a", 1) as (
                client_streams,
                server_streams,
            ):
                await test(client_streams, server_streams)

        run(main())

    run_test.__name__ = test.__name__
    return run_test


async def echo(reader, writer):
    while data := await reader.read(100_000):
        writer.write(data)
        await writer.drain()
    writer.write_eof()


@in_memory
async def test_large_write_never_grows_the_buffer_that_the_connection_keeps(here, there):
    (_, writer), (reader, _) = await shaken(here, there)
    bio = writer.transport._outgoing_bio
    sizes = []

    def read():
        sizes.append(bio.pending)
        return bio.read()

    with patch.object(writer.transport, "_outgoing_bio", Mock(read=read)):
        writer.write(BIG)
    assert await reader.readexactly(len(BIG)) == BIG
    assert max(sizes) < 17 * 1024


@in_memory
async def test_data_arrives_intact_in_both_directions(here, there):
    (reader, writer), other = await shaken(here, there)
    echoing = asyncio.ensure_future(echo(*other))
    for data in (b"x", BIG, b"", b"y" * 70_000):
        writer.write(data)
        assert await reader.readexactly(len(data)) == data
    writer.close()
    await echoing


@in_memory
async def test_reading_continues_after_half_close(here, there):
    (reader, writer), (other_reader, other_writer) = await shaken(here, there)
    writer.write(b"question")
    writer.write_eof()
    assert await other_reader.read() == b"question"
    other_writer.write(BIG)
    other_writer.close()
    assert await reader.read() == BIG
    writer.close()


@in_memory
async def test_truncation_is_not_clean_eof(here, there):
    (_, writer), (other_reader, _) = await shaken(here, there)
    writer.write(b"half of an arch")
    await asyncio.sleep(0.1)
    here[1].transport.close()  # the connection below, which knows no TLS
    with pytest.raises(ConnectionResetError, match="the TLS connection was closed unexpectedly"):
        await other_reader.read()


@in_memory
async def test_non_tls_bytes_break_connection(here, there):
    (_, _), (other_reader, _) = await shaken(here, there)
    here[1].transport.write(b"GET / HTTP/1.1\r\n\r\n" * 10)
    reasons = "first record does not look like a TLS handshake|record layer failure"  # depends on OpenSSL's version
    with pytest.raises(ConnectionResetError, match=f"tls: ({reasons})"):
        await other_reader.read()


@in_memory
async def test_slow_reader_applies_backpressure(here, there):
    (_, writer), (other_reader, other_writer) = await shaken(here, there)
    bytes_written = 0
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(5):
            while True:
                writer.write(BIG)
                bytes_written += len(BIG)
                await writer.drain()
    assert bytes_written <= 4 * len(BIG)
    for _ in range(bytes_written // len(BIG)):
        assert await other_reader.readexactly(len(BIG)) == BIG
    other_writer.close()


@in_memory
async def test_bytes_buffered_before_tls_are_kept(here, there):
    """The whole greeting has come before the server wants it."""
    client = asyncio.ensure_future(upgrade_to_tls(here, client_context(), server_name="localhost"))
    received = await there[0].read(100_000)
    _, writer = await upgrade_to_tls(there, server_context(), server_side=True, received=received)
    writer.write(b"hello")
    writer.close()
    reader, writer = await client
    assert await reader.read() == b"hello"
    writer.close()


@in_memory
async def test_name_mismatch_is_reported_to_both_sides(here, there):
    client_outcome, server_outcome = await asyncio.gather(
        upgrade_to_tls(here, client_context(), server_name="other.example"),
        upgrade_to_tls(there, server_context(), server_side=True),
        return_exceptions=True,
    )
    assert isinstance(client_outcome, ssl.SSLCertVerificationError)
    if isinstance(server_outcome, tuple):  # with TLS 1.3 the server has done its part before
        with pytest.raises(ConnectionResetError, match="remote error: tls: bad certificate"):
            await server_outcome[0].read()
    else:
        assert server_outcome.reason.endswith("BAD_CERTIFICATE")


@in_memory
async def test_failed_handshake_closes_underlying_streams(here, there):
    """Whoever waits for their end would wait for ever."""
    here[1].write(b"this is no TLS")
    with pytest.raises(ConnectionError):
        await upgrade_to_tls(there, server_context(), server_side=True)
    async with asyncio.timeout(1):
        await there[1].wait_closed()


@in_memory
async def test_cancelled_handshake_cleans_up(here, there):
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(5):
            await upgrade_to_tls(here, client_context(), server_name="localhost")
    with pytest.raises(ConnectionResetError):
        await there[0].read(100_000)
        await there[0].read(1)


@pytest.mark.parametrize("uvloop", [False, True], ids=["asyncio", "uvloop"])
def test_tls_stream_works_on_real_sockets(uvloop):
    async def test():
        env = real_env()
        async with connected(env.net) as (client_streams, server_streams):
            (reader, writer), other = await shaken(client_streams, server_streams)
            echoing = asyncio.ensure_future(echo(*other))
            for data in (b"x", BIG):
                writer.write(data)
                assert await reader.readexactly(len(data)) == data
            writer.write_eof()
            assert await reader.read() == b""
            await echoing
            other[1].close()
            writer.close()
            await asyncio.sleep(0.05)
        await env.blocking.close()

    run_async(test(), uvloop=uvloop)
