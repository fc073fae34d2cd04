"""A write that outlives its sender harms no other request after a reset. Only uvloop objects to a closed transport."""

import asyncio
import socket
import struct

import pytest

from pyconsul_agent.acl.access import ANYONE
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.env.real import RealClock
from pyconsul_agent.env.real_net import RealNet
from pyconsul_agent.interfaces.http.server.message import text_response
from pyconsul_agent.interfaces.http.server.pipeline import Pipeline, Rules
from pyconsul_agent.interfaces.http.server.routes import Route, RouteTable
from pyconsul_agent.interfaces.http.server.transport import HTTPServer
from tests.support.loops import run_async
from tests.support.waiting import eventually
from tests.unit.interfaces.http.bench import SilentLog


@pytest.mark.parametrize("uvloop", [False, True], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("header", ["Connection: keep-alive", "Connection: close"])
@pytest.mark.parametrize(("do_writes_finish", "status"), [(False, b"500"), (True, b"200")])
def test_server_stops_in_order_after_a_sender_has_reset(uvloop, header, do_writes_finish, status):
    async def main():
        requests, may_finish, log = [], asyncio.Event(), SilentLog()

        async def held_write(request):
            requests.append(request)
            await may_finish.wait()
            return text_response("done")

        async def send(path):
            reader, writer = await open_stream(RealNet(), *server.addresses[0])
            writer.write(f"PUT {path} HTTP/1.1\r\nHost: x\r\n{header}\r\nContent-Length: 0\r\n\r\n".encode())
            await eventually(lambda: path in [request.path for request in requests], "it is held")
            return reader, writer

        routes = [
            Route("/v1/destroy", (("PUT", held_write),), ANYONE, outlives_sender=True),
            Route("/v1/other", (("PUT", held_write),), ANYONE),
        ]
        server = HTTPServer(RealNet(), RealClock(), Pipeline(RouteTable(routes), Rules(), log), log)
        await server.start([("127.0.0.1", 0)])
        _, resetter = await send("/v1/destroy")
        reader, writer = await send("/v1/other")
        resetter.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        resetter.transport.abort()
        await eventually(lambda: any(connection._closing for connection in server._connections), "it is reset")
        if do_writes_finish:
            may_finish.set()
            await eventually(lambda: len(server._connections) < 2, "the write ends")
        try:
            await server.stop()
            assert (await reader.readline()).split()[1] == status
        finally:
            # After a failure, open transports would keep uvloop from closing.
            writer.transport.abort()
            await server.stop(silently=True)
        assert not log.errors

    run_async(main(), uvloop=uvloop)
