"""Every module that listens for streams is told of a lost connection by `drain`, as `env.base.Writer` promises."""

import asyncio
import socket
import struct
from unittest.mock import Mock

import pytest

from pyconsul_agent.env.base import open_stream, serve_streams
from pyconsul_agent.env.real import real_env
from pyconsul_agent.interfaces.ipc.server import IPCServer
from pyconsul_agent.runtime.gossip.streams import GossipStreams
from pyconsul_agent.runtime.rpc.server import RPCServer
from tests.support.loops import run_async
from tests.support.raft_cluster import Recorder


async def listen_streams(env, accepted):
    async def handler(reader, writer):
        accepted(writer)

    return await serve_streams(env.net, handler, "127.0.0.1", 0)


async def listen_rpc(env, accepted):
    server = RPCServer(env.net, env.clock, Recorder(), None)
    server._on_connection = lambda reader, writer: accepted(writer)
    return await env.net.listen(server._protocol, "127.0.0.1", 0)


async def listen_gossip(env, accepted):
    streams = GossipStreams(env.net, None, None, timeout_s=5, compress=False, spawn=None, responder=None, meter=None)
    streams._accept = lambda reader, writer: accepted(writer)
    return await env.net.listen(streams.protocol, "127.0.0.1", 0)


async def listen_ipc(env, accepted):
    async def serve(reader, writer):
        accepted(writer)

    server = IPCServer(env.net, None, None, None)
    server._serve_tcp = serve
    return await env.net.listen(server._connection, "127.0.0.1", 0)


@pytest.mark.parametrize("uvloop", [False, True], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("listen", [listen_streams, listen_rpc, listen_gossip, listen_ipc])
def test_write_after_reset_raises_only_in_drain(listen, uvloop):
    async def test():
        env, accepted = real_env(), asyncio.get_running_loop().create_future()
        listener = await listen(env, accepted.set_result)
        try:
            _, client_writer = await open_stream(env.net, *listener.local)
            writer = await accepted
            sock = client_writer.get_extra_info("socket")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client_writer.transport.abort()
            while not writer.transport.is_closing():
                await asyncio.sleep(0.001)
            await asyncio.sleep(0)
            writer.write(b"late")
            with pytest.raises(OSError):
                await writer.drain()
            writer.close()
        finally:
            await listener.close()
            await env.blocking.close()

    run_async(asyncio.wait_for(test(), 60), uvloop=uvloop)


async def test_unstarted_gossip_stream_is_closed_with_pool():
    net, accepted = real_env().net, asyncio.Event()

    def never_runs(work):
        work.close()
        accepted.set()

    streams = GossipStreams(
        net, None, None, timeout_s=5, compress=False, spawn=never_runs, responder=None, meter=Mock()
    )
    listener = await net.listen(streams.protocol, "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*listener.local)
    await accepted.wait()
    streams.close()
    assert await reader.read() == b""
    writer.close()
    await listener.close()
