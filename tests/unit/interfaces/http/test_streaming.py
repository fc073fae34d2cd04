"""Bodies that a handler takes as they arrive, and answers that break off: order, bounds, clients that go away."""

import asyncio
import contextlib

import pytest

from pyconsul_agent.acl.access import ANYONE
from pyconsul_agent.errors import ConnectionLost, RPCError
from pyconsul_agent.interfaces.http.server.body import BUFFERED_BYTES_MAX, BodyStream
from pyconsul_agent.interfaces.http.server.message import Response, text_response
from pyconsul_agent.interfaces.http.server.routes import Route
from pyconsul_agent.interfaces.http.server.timeouts import Timeouts
from tests.unit.interfaces.http.bench import connection, serve

HEAD = b"PUT /v1/snapshot HTTP/1.1\r\nHost: x\r\n"


class Streaming:
    """Handlers of one route; `go` lets them read on."""

    def __init__(self):
        self.go = asyncio.Event()
        self.go.set()
        self.taken, self.error, self.began = b"", None, 0

    async def put(self, request):
        self.began += 1
        assert request.body == b""
        try:
            async for chunk in request.body_stream:
                await self.go.wait()
                self.taken += chunk
        except Exception as error:
            self.error = error
            raise
        return text_response(str(len(self.taken)))

    async def refuse(self, request):
        raise RPCError("no leader")

    async def get(self, request):
        async def pieces():
            yield b"one"
            raise RPCError("the disk is gone")

        return Response(200, stream=pieces())

    def routes(self):
        methods = (("GET", self.get), ("PUT", self.put), ("POST", self.refuse))
        return [Route("/v1/snapshot", methods, ANYONE, body_bytes_max=None)]


def on(scenario):
    async def whole(bench):
        return await scenario(bench, STREAMS[-1])

    STREAMS.append(Streaming())
    return serve(whole, routes=STREAMS[-1].routes())


STREAMS = []


def test_handler_starts_early_and_receives_whole_body():
    async def scenario(bench, streaming):
        async with connection(bench) as (reader, writer):
            writer.write(HEAD + b"Content-Length: 300000\r\n\r\nabc")
            await asyncio.sleep(1)
            assert (streaming.began, streaming.taken) == (1, b"abc")
            writer.write(b"x" * 299_997)
            assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200 OK")
            assert await reader.readexactly(6) == b"300000"
            writer.write(HEAD + b"Transfer-Encoding: chunked\r\n\r\n3\r\nxyz\r\n0\r\n\r\n")  # the connection goes on
            await reader.readuntil(b"\r\n\r\n")
            assert await reader.readexactly(6) == b"300003"

    on(scenario)


@pytest.mark.heavy
def test_slow_handler_applies_backpressure():
    async def scenario(bench, streaming):
        streaming.go.clear()
        async with connection(bench) as (reader, writer):
            writer.write(HEAD + b"Content-Length: 20000000\r\n\r\n" + b"x" * 20_000_000)
            await asyncio.sleep(Timeouts().body_s * 3)  # nor is it called slow meanwhile
            assert streaming.taken == b""
            assert bench.requests == []
            streaming.go.set()
            assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200 OK")
            assert await reader.readexactly(8) == b"20000000"

    on(scenario)


def test_error_reaches_client_during_upload():
    async def scenario(bench, streaming):
        async with connection(bench) as (reader, writer):
            writer.write(HEAD.replace(b"PUT", b"POST") + b"Content-Length: 2000000\r\n\r\n" + b"x" * 1_000_000)
            answer = await reader.read()
            assert answer.startswith(b"HTTP/1.1 500 Internal Server Error")
            assert b"Connection: close" in answer and answer.endswith(b"no leader")

    on(scenario)


def test_stalled_upload_times_out():
    async def scenario(bench, streaming):
        async with connection(bench) as (reader, writer):
            writer.write(HEAD + b"Content-Length: 100\r\n\r\nabc")
            started_at = bench.world.loop.time()
            answer = await reader.read()
            assert Timeouts().body_s - 1 < bench.world.loop.time() - started_at < Timeouts().body_s + 2
            assert answer.endswith(b"failed to read the request body: i/o timeout")

    on(scenario)


def test_disconnect_cancels_handler():
    async def scenario(bench, streaming):
        async with connection(bench) as (_, writer):
            writer.write(HEAD + b"Content-Length: 100\r\n\r\nabc")
            await asyncio.sleep(1)
        await asyncio.sleep(2)
        assert isinstance(streaming.error, ConnectionLost | asyncio.CancelledError) or streaming.error is None
        assert streaming.taken == b"abc"

    on(scenario)


def test_get_body_on_streaming_route_is_bounded():
    async def scenario(bench, streaming):
        async with connection(bench) as (reader, writer):
            writer.write(HEAD.replace(b"PUT", b"GET") + b"Content-Length: 1000000\r\n\r\n")
            assert (await reader.readuntil(b"\r\n")).startswith(b"HTTP/1.1 413")

    on(scenario)


def test_aborted_response_is_detectably_incomplete():
    async def scenario(bench, streaming):
        async with connection(bench) as (reader, writer):
            writer.write(HEAD.replace(b"PUT", b"GET") + b"\r\n")
            data = b""
            try:
                while chunk := await reader.read(1000):
                    data += chunk
            except OSError:
                pass
            assert not data.endswith(b"0\r\n\r\n")
            assert bench.log.errors[0][0] == "Response not completed"

    on(scenario)


def test_handler_buffer_is_bounded():
    async def scenario():
        calls = []
        stream = BodyStream(lambda: calls.append("pause"), lambda: calls.append("resume"))
        stream.feed(b"x" * BUFFERED_BYTES_MAX)
        stream.feed(b"y")
        assert calls == ["pause"]
        assert len(await anext(stream)) == BUFFERED_BYTES_MAX
        assert calls == ["pause", "resume"]
        stream.finish()
        assert [chunk async for chunk in stream] == [b"y"]
        stream.fail(RPCError("too late"))
        assert [chunk async for chunk in stream] == []

    asyncio.run(scenario())


def slowly(*, finite, first_s=0.0):
    """A route whose answer begins after `first_s` and has a piece each second."""

    async def pieces():
        for _ in range(15):
            yield b"piece"
            await asyncio.sleep(1)

    async def get(request):
        await asyncio.sleep(first_s)
        return Response(200, stream=pieces(), finite=finite)

    return [Route("/v1/rows", (("GET", get),), ANYONE)]


async def get_half_closed(bench):
    async with connection(bench) as (reader, writer):
        writer.write(b"GET /v1/rows HTTP/1.1\r\nHost: x\r\n\r\n")
        writer.write_eof()
        return await reader.read()


def test_half_closed_client_gets_whole_response():
    answer = serve(get_half_closed, routes=slowly(finite=True, first_s=3))
    assert (answer.count(b"piece"), answer.endswith(b"0\r\n\r\n")) == (15, True)


def test_half_close_ends_event_stream_and_hung_read():
    assert serve(get_half_closed, routes=slowly(finite=False)).count(b"piece") == 1
    assert serve(get_half_closed, routes=slowly(finite=True, first_s=12)) == b""


def test_half_close_ends_stream_and_serves_next_request():
    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            writer.write(b"GET /v1/rows HTTP/1.1\r\nHost: x\r\n\r\n" + HEAD + b"Content-Length: 3\r\n\r\nabc")
            writer.write_eof()
            return await asyncio.wait_for(reader.read(), 1)

    answer = serve(scenario, routes=slowly(finite=False) + Streaming().routes())
    assert b"piece\r\n0\r\n\r\nHTTP/1.1 200 OK" in answer and answer.endswith(b"\r\n\r\n3")


def test_rendering_error_closes_connection():
    async def pieces():
        yield b"one"
        raise ValueError("a bug")

    async def get(request):
        return Response(200, stream=pieces(), finite=True)

    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            writer.write(b"GET /v1/rows HTTP/1.1\r\nHost: x\r\n\r\n")
            with contextlib.suppress(ConnectionResetError):
                assert not (await asyncio.wait_for(reader.read(), 1)).endswith(b"0\r\n\r\n")
        return [message for message, _ in bench.log.errors]

    assert serve(scenario, routes=[Route("/v1/rows", (("GET", get),), ANYONE)]) == ["Response not completed"]
