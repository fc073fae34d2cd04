"""A yamux connection: what comes and goes without a task of its own, in virtual time."""

import asyncio

from pyconsul_agent.runtime.rpc.mux import DirectReader, MuxConnection
from tests.unit.server.blocking_support import run


class Clock:
    def monotonic(self):
        return asyncio.get_running_loop().time()


class Pipe(asyncio.Transport):
    """One end of a connection: what is written comes out at the other end one turn later, unless it is held."""

    def __init__(self):
        super().__init__()
        self.other, self.protocol, self.held = None, None, None
        self.closed, self.paused, self.writes = False, False, 0

    def get_write_buffer_size(self):
        return 0 if self.held is None else sum(map(len, self.held))

    def write(self, data):
        self.writes += 1
        if self.held is not None:
            self.held.append(bytes(data))
            if self.get_write_buffer_size() > 64 * 1024 and not self.paused:
                self.paused = True
                self.protocol.pause_writing()
        else:
            asyncio.get_running_loop().call_soon(self.other.protocol.data_received, bytes(data))

    def hold(self):
        self.held = []

    def let_go(self):
        buffered, self.held = self.held, None
        for data in buffered:
            self.write(data)
        if self.paused:
            self.paused = False
            self.protocol.resume_writing()

    def is_closing(self):
        return self.closed

    def close(self):
        if not self.closed:
            self.closed = True
            asyncio.get_running_loop().call_soon(self.protocol.connection_lost, None)
            asyncio.get_running_loop().call_soon(self.other.protocol.eof_received)

    abort = close

    def pause_reading(self):
        pass

    resume_reading = pause_reading


def make_connection_pair(**options):
    """A client's and a server's end, and the pipes under them."""
    loop, pipes = asyncio.get_running_loop(), (Pipe(), Pipe())
    connections = []
    for pipe, is_client in zip(pipes, (True, False), strict=True):
        reader = DirectReader(limit=256 * 1024, loop=loop)
        pipe.protocol = asyncio.StreamReaderProtocol(reader, loop=loop)
        pipe.protocol.connection_made(pipe)
        writer = asyncio.StreamWriter(pipe, pipe.protocol, reader, loop)
        connections.append(
            MuxConnection(reader, writer, is_client=is_client, clock=Clock(), **({} if is_client else options))
        )
    pipes[0].other, pipes[1].other = pipes[1], pipes[0]
    return connections, pipes


async def shut_down(client, server, runs):
    client.end()
    return await asyncio.gather(*runs)


def conversation(scenario):
    """Run `scenario(client, opened, pipes)` between two connections that run."""

    async def whole():
        accepted_streams = asyncio.Queue()
        (client, server), pipes = make_connection_pair(
            on_stream=lambda stream: (server.accept(stream), accepted_streams.put_nowait(stream))
        )
        runs = [asyncio.create_task(connection.run()) for connection in (client, server)]
        await asyncio.sleep(0)
        result = await scenario(client, accepted_streams, pipes)
        await shut_down(client, server, runs)
        return result

    return run(whole())


def test_write_is_sent_in_same_iteration():
    async def scenario(client, opened, pipes):
        client.open(b"first")
        stream = await opened.get()
        await stream.read()
        await asyncio.sleep(1)
        before = pipes[1].writes
        stream.write(b"answer")
        return pipes[1].writes - before, client.session.stream_count

    assert conversation(scenario) == (1, 1)


def test_concurrent_writes_are_coalesced_into_two_sends():
    async def scenario(client, opened, pipes):
        streams = []
        for _ in range(20):
            client.open(b"first")
            streams.append(await opened.get())
            await streams[-1].read()
        await asyncio.sleep(1)
        before = pipes[1].writes
        for stream in streams:
            stream.write(b"answer")
        await asyncio.sleep(1)
        return pipes[1].writes - before, [stream.idle for stream in streams]

    assert conversation(scenario) == (2, [True] * 20)


def test_data_is_delivered_in_same_iteration():
    async def scenario(client, opened, pipes):
        client.open(b"first")
        stream = await opened.get()
        await stream.read()
        await asyncio.sleep(1)
        frame = bytes((0, 0, 0, 0, 0, 0, 0, stream.number, 0, 0, 0, 4)) + b"more"
        pipes[1].protocol.data_received(frame)
        return stream.idle, await stream.read()

    assert conversation(scenario) == (False, b"more")


def test_backpressure_pauses_writes_and_keeps_order():
    async def scenario(client, opened, pipes):
        sender = client.open(b"start ")
        receiver = await opened.get()
        pipes[0].hold()
        for number in range(2000):
            sender.write(b"%05d " % number * 20)
        await asyncio.sleep(1)
        buffered_bytes = pipes[0].get_write_buffer_size()
        pipes[0].let_go()
        expected = b"start " + b"".join(b"%05d " % number * 20 for number in range(2000))
        received = b""
        while len(received) < len(expected):
            received += await receiver.read()
        return buffered_bytes, received == expected

    buffered_bytes, is_intact = conversation(scenario)
    assert 0 < buffered_bytes <= 200 * 1024 and is_intact


def test_connection_close_ends_both_sides():
    async def whole():
        (client, server), pipes = make_connection_pair(on_stream=lambda stream: None)
        runs = [asyncio.create_task(connection.run()) for connection in (client, server)]
        stream = client.open(b"x")
        await asyncio.sleep(1)
        pipes[1].close()
        reasons = await asyncio.gather(*runs)
        return reasons, stream.broken

    reasons, broken = run(whole())
    assert all(reasons) and broken


def test_data_received_before_session_start_is_kept():
    async def whole():
        accepted_streams = asyncio.Queue()
        (client, server), _ = make_connection_pair(
            on_stream=lambda stream: (server.accept(stream), accepted_streams.put_nowait(stream))
        )
        first = asyncio.create_task(client.run())
        stream = client.open(b"early")
        await asyncio.sleep(1)
        second = asyncio.create_task(server.run())
        received = await (await accepted_streams.get()).read()
        stream.write(b" late")
        await asyncio.sleep(1)
        await shut_down(client, server, [first, second])
        return received

    assert run(whole()) == b"early"


def test_peer_can_send_the_rest_of_a_request_that_was_refused_unread():
    async def scenario(client, opened, pipes):
        sender = client.open(b"x" * 3_000_000)
        receiver = await opened.get()
        await asyncio.sleep(1)
        receiver.write(b"refused")
        receiver.finish()
        await asyncio.sleep(1)
        return client.session.unsent(sender.number), await sender.read()

    assert conversation(scenario) == (0, b"refused")
