"""Connections through an upstream's listener and a public one: bytes, ends, back pressure, timeouts."""

import asyncio
import contextlib
import errno
import random
import socket
import struct

import pytest

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.connect import listeners, relay, routes
from pyconsul_agent.api.connect.contexts import ServiceContext
from pyconsul_agent.api.connect.routes import LocalService, Upstream
from pyconsul_agent.api.transport import Reply
from pyconsul_agent.proxy.config import Listener, ProxyConfig
from pyconsul_agent.proxy.running import Proxy
from tests.support.addresses import worker_ip
from tests.support.loops import run_async
from tests.support.mesh import (
    PATIENCE_S,
    ScriptedAgent,
    can_echo,
    echo,
    log_into,
    open_streams,
    serve_application,
)
from tests.support.platforms import needs_loopback_addresses
from tests.support.waiting import eventually_equals

pytestmark = needs_loopback_addresses

HOST = worker_ip("127.0.228.1")
PUBLIC, UPSTREAM, CLOSED = (HOST, 21000), (HOST, 9191), (HOST, 1)


@contextlib.asynccontextmanager
async def run_proxy(handler=echo, *, upstream="db", timeout_s=PATIENCE_S):
    """A proxy that is its own upstream. In the end it must have no connection left."""
    agent = ScriptedAgent()
    agent.instances = [PUBLIC]
    async with serve_application(HOST, handler) as local, Proxy(Caller(agent), log_into([])) as proxy:
        inbound = Listener(PUBLIC, LocalService(local, PATIENCE_S, timeout_s))
        outbound = Listener(UPSTREAM, Upstream(upstream, connect_timeout_s=timeout_s))
        await proxy.apply(ProxyConfig("db", (inbound, outbound)))
        yield agent, proxy
        await eventually_equals(lambda: proxy.listeners.connections, 0, timeout_s=PATIENCE_S)


@pytest.mark.gate
@pytest.mark.parametrize("uvloop", [False, True])
def test_connections_are_isolated_from_failing_ones(uvloop, monkeypatch):
    async def good(seed):
        data = random.Random(seed).randbytes(seed**5)
        async with open_streams(UPSTREAM) as (reader, writer):
            writer.write(data)
            writer.write_eof()
            assert await reader.read() == data

    async def damaged(context):
        async with open_streams(PUBLIC, ssl=context, server_hostname="db.service.consul") as (reader, writer):
            writer.write(b"!")
            await reader.readexactly(1)
            with writer.get_extra_info("socket").dup() as raw:
                raw.send(b"\x17\x03\x03\x00\x20" + bytes(5000))
            with contextlib.suppress(ConnectionError):
                assert await reader.read() == b""
        assert not await can_echo(PUBLIC, b"GET / HTTP/1.1\r\n" * 100)

    async def main():
        async with run_proxy() as (agent, proxy):
            context = ServiceContext(proxy.credentials, server_side=False)
            await asyncio.gather(*map(good, range(20)), *(damaged(context) for _ in range(5)))
            assert agent.lookups == 1

    monkeypatch.setattr(routes, "INSTANCES_KEPT_S", PATIENCE_S)
    run_async(main(), uvloop=uvloop)


async def test_application_can_send_first_and_half_close():
    received_sizes = []

    async def greet(reader, writer):
        writer.write(b"hello")
        writer.write_eof()
        received_sizes.append(len(await reader.read()))

    async with run_proxy(greet), open_streams(UPSTREAM) as (reader, writer):
        assert await reader.read() == b"hello"
        writer.write(bytes(100_000))
        writer.write_eof()
        await eventually_equals(lambda: received_sizes, [100_000], timeout_s=PATIENCE_S)


async def test_slow_application_applies_backpressure():
    go = asyncio.Event()

    async def count(reader, writer):
        writer.write(b"!")
        await go.wait()
        writer.write(b"%d" % len(await reader.read()))

    async with run_proxy(count), open_streams(UPSTREAM) as (reader, writer):
        await reader.readexactly(1)
        bytes_sent = 0
        for _ in range(4000):  # turns of the loop, enough for 1,000 MiB
            if not writer.transport.get_write_buffer_size():
                writer.write(bytes(1 << 18))
                bytes_sent += 1 << 18
            await asyncio.sleep(0)
        assert bytes_sent < 128 << 20, "only the kernel's buffers fill"
        go.set()
        writer.write_eof()
        assert int(await reader.read()) == bytes_sent


async def test_caller_disconnect_ends_endless_response():
    async def endless(reader, writer):
        while True:
            writer.write(bytes(1 << 16))
            await writer.drain()

    async with run_proxy(endless) as (_, proxy):
        async with open_streams(UPSTREAM) as (reader, _):
            await reader.readexactly(1)
            assert proxy.listeners.connections == 2
        await eventually_equals(lambda: proxy.listeners.connections, 0, timeout_s=PATIENCE_S)


@pytest.mark.parametrize("uvloop", [False, True])
def test_response_is_delivered_before_reset(uvloop, monkeypatch):
    async def answer_and_reset(reader, writer):
        await reader.readexactly(1)
        with writer.get_extra_info("socket").dup() as raw:
            writer.close()
            await writer.wait_closed()
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            raw.sendall(bytes(5000))

    async def main():
        monkeypatch.setattr(relay._BUFFERS, "received", memoryview(bytearray(1000)))
        async with run_proxy(answer_and_reset), open_streams(UPSTREAM) as (reader, writer):
            writer.write(b"?")
            assert await reader.read() == bytes(5000)

    run_async(main(), uvloop=uvloop)


async def test_denied_caller_never_reaches_application(caplog):
    connections = []

    async def note(reader, writer):
        connections.append(writer)

    async with run_proxy(note) as (agent, _):
        await agent.change(default={"Authorized": False, "Reason": "by default"})
        assert not await can_echo(UPSTREAM)
    assert not connections and 'denied: service=db source=db reason="by default"' in caplog.text


async def test_instance_with_wrong_identity_is_skipped(caplog):
    async with run_proxy(upstream="api"):
        assert not await can_echo(UPSTREAM)
    assert "peer certificate mismatch" in caplog.text


async def test_down_instances_are_skipped(caplog):
    async with run_proxy() as (agent, _):
        agent.instances = []
        assert not await can_echo(UPSTREAM) and "no healthy instances found" in caplog.text
        agent.instances = [CLOSED, PUBLIC, (HOST, 70000)]
        assert all([await can_echo(UPSTREAM) for _ in range(8)])


async def test_cached_instances_are_used_in_outage_but_not_after_denial(monkeypatch, caplog):
    monkeypatch.setattr(routes, "INSTANCES_KEPT_S", 0)
    away, forbidden = Reply(500, 0, b"No known Consul servers"), Reply(403, 0, b"ACL not found")
    async with run_proxy() as (agent, _):
        outcomes = []
        for failure in (away, None, away, away, forbidden, away, None):
            agent.failures = {"health": failure} if failure else {}
            outcomes.append(await can_echo(UPSTREAM))
    assert outcomes == [False, True, True, True, False, False, True]
    assert caplog.text.count("using the last known instances of db") == 1


async def test_tcp_checks_are_not_logged(caplog):
    async with run_proxy():
        socket.create_connection(PUBLIC).close()
        assert await can_echo(UPSTREAM)  # accepted after the check
    assert not [record for record in caplog.records if record.name != "asyncio"]


async def test_silent_peers_time_out(caplog):
    async with run_proxy(timeout_s=0.05) as (agent, _):
        with socket.create_server((HOST, 0)) as silent:
            agent.instances = [silent.getsockname()]
            for address in (PUBLIC, UPSTREAM):
                async with open_streams(address) as (reader, _):
                    assert await reader.read() == b""
    assert [record.message.rpartition(": ")[2] for record in caplog.records if record.name != "asyncio"] == [
        "i/o timeout"
    ] * 2


async def test_accept_resumes_after_descriptor_exhaustion(monkeypatch, caplog):
    def check_room():
        if "too many open files" not in caplog.text:
            raise OSError(errno.EMFILE, "")

    monkeypatch.setattr(listeners, "check_room", check_room)
    monkeypatch.setattr(listeners, "ACCEPT_PAUSE_S", 0)
    async with run_proxy():
        assert await can_echo(UPSTREAM) and "too many open files" in caplog.text
