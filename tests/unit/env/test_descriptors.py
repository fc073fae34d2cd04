"""Clients and checks cannot take the descriptors that the cluster's own connections and files need."""

import asyncio
import contextlib
import gc
import os
import resource
import socket
import ssl
import struct
import subprocess
import sys

import pytest

from pyconsul_agent.env import real_net
from pyconsul_agent.env.base import open_stream, serve_streams
from pyconsul_agent.env.descriptors import FREE_FRACTION_TO_ACCEPT, TARGET_FD_LIMIT, has_room
from pyconsul_agent.env.loops import loop_factory
from pyconsul_agent.env.process_stats import RealHost
from pyconsul_agent.env.real_net import RealNet
from pyconsul_agent.env.real_process import RealProcess
from pyconsul_agent.errors import NetError
from tests.support.loops import run_async

LIMIT = 400
LOCAL = "127.0.0.1"


@contextlib.contextmanager
def occupy_descriptors(part):
    """So much of this process's descriptors is in use."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (LIMIT, limits[1]))
    fillers = [os.open("/", os.O_RDONLY)]
    try:
        while fillers[-1] < LIMIT * part:
            fillers.append(os.open("/", os.O_RDONLY))
        yield
    finally:
        for filler in fillers:
            os.close(filler)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


async def hello(reader, writer):
    writer.write(b"hello")
    writer.close()


async def read_greeting(port):
    """What a client hears, nothing when it is refused."""
    try:
        reader, writer = await open_stream(RealNet(), LOCAL, port)
        data = await reader.read()
        writer.close()
    except OSError, NetError:
        return b""
    return data


@pytest.mark.parametrize("uvloop", [False, True], ids=["asyncio", "uvloop"])
def test_descriptors_are_reserved_for_cluster_traffic(uvloop, tmp_path):
    async def scenario():
        users = RealNet(reserves_descriptors=True)
        clients = await serve_streams(users, hello, LOCAL, 0)
        servers = await serve_streams(RealNet(), hello, LOCAL, 0)
        assert await read_greeting(clients.local[1]) == b"hello"
        with occupy_descriptors(0.8):
            assert not has_room(FREE_FRACTION_TO_ACCEPT)
            assert await read_greeting(clients.local[1]) == b"", "a further client is refused"
            assert await read_greeting(servers.local[1]) == b"hello"
            _, writer = await open_stream(users, *servers.local)  # a check
            writer.close()
            result = await RealProcess().run(["/bin/true"], timeout_s=60, output_bytes_max=10)
            assert result.exit_code == 0
        with occupy_descriptors(0.9):
            with pytest.raises(NetError, match="too many open files"):
                await open_stream(users, *servers.local)
            with pytest.raises(NetError, match="too many open files"):
                await users.datagrams(print, LOCAL, 0)
            with pytest.raises(OSError, match="Too many open files"):
                await RealProcess().run(["/bin/true"], timeout_s=60, output_bytes_max=10)
            assert await read_greeting(servers.local[1]) == b"hello"
            (tmp_path / "snapshot").write_text("as well")
        assert await read_greeting(clients.local[1]) == b"hello"
        await clients.close()
        await servers.close()

    run_async(scenario(), uvloop=uvloop)


def test_soft_limit_is_raised_to_hard_limit():
    program = (
        "import resource; from pyconsul_agent.env.descriptors import raise_limit; raise_limit(); "
        "print(*resource.getrlimit(resource.RLIMIT_NOFILE))"
    )
    ulimit_script = 'ulimit -Sn 1024; ulimit -Hn "$1"; shift; exec "$@"'
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    for allowed in {2000, hard_limit}:
        command = ["/bin/sh", "-c", ulimit_script, "sh", str(allowed), sys.executable, "-c", program]
        result = subprocess.run(command, capture_output=True, text=True, check=True)
        assert result.stdout.split() == [str(min(allowed, TARGET_FD_LIMIT)), str(allowed)]


def test_connection_burst_is_accepted_in_one_loop_iteration(monkeypatch):
    monkeypatch.setattr(real_net, "has_plenty", lambda: True)
    protocols = []

    def accept():
        protocols.append(real_net.RejectingProtocol())
        return protocols[-1]

    async def scenario():
        listener = await RealNet(reserves_descriptors=True).listen(accept, LOCAL, 0)
        with contextlib.ExitStack() as clients:
            for _ in range(real_net.LISTEN_SOCKET_COPIES):
                clients.enter_context(socket.create_connection(listener.local))
            while not protocols:
                await asyncio.sleep(0)
            assert len(protocols) == real_net.LISTEN_SOCKET_COPIES
        await listener.close()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(listener.local)

    pytest.importorskip("uvloop", reason="asyncio's own loop accepts all that wait").run(scenario())


def test_can_accept_clients_is_false_with_one_spare_descriptor():
    with occupy_descriptors(1 - FREE_FRACTION_TO_ACCEPT - 2 / LIMIT):
        assert has_room(FREE_FRACTION_TO_ACCEPT), "exactly one descriptor is left, and an accepted connection takes it"
        assert not RealHost().can_accept_clients()
    with occupy_descriptors(0.5):
        assert RealHost().can_accept_clients()


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, loop_factory()])
def test_connection_that_is_reset_before_its_tls_handshake_is_closed_exactly_once(new_loop):
    def reset_connection():
        connection, _ = listener.accept()
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.close()
        return asyncio.Protocol()

    async def scenario():
        with socket.socket() as probe:
            descriptor = probe.fileno()
        with pytest.raises(NetError, match="tls handshake") as failure:
            await RealNet().connect(reset_connection, *listener.getsockname(), tls=ssl.create_default_context())
        with socket.socket() as successor:
            assert successor.fileno() == descriptor
            del failure  # its traceback keeps the first socket alive
            await asyncio.sleep(0.01)
            gc.collect()
            successor.bind((LOCAL, 0))

    gc.collect()
    with socket.create_server((LOCAL, 0)) as listener, asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(scenario())
