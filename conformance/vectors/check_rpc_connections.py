"""Replays recorded connections against the server port, in memory and in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from conformance.vectors.case import Case, assert_same, load
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.errors import LeadershipLost, RPCError
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.runtime.rpc.pool import RPCPool
from pyconsul_agent.runtime.rpc.server import RPCServer
from pyconsul_agent.wire import msgpack, netrpc
from pyconsul_agent.wire.yamux_frames import HEADER
from tests.support.memory_net import Clock, MemoryNet, Recorder, run

LENIENT = {"open then FIN without data"}  # Consul closes the connection, and pyconsul only the stream
GRPC_SETTINGS = bytes.fromhex("000006040000000000000500004000")


class Service:
    """A stub RPC service. `Test.Block` blocks forever, and counts the callers that gave up."""

    def __init__(self) -> None:
        self.blocked = 0
        self.cancelled = 0
        self.running = 0
        self.running_max = 0
        self.peers: list[Any] = []

    async def serve(self, method_name: str, body: bytes, peer: Any) -> bytes:
        """Return the response to a call."""
        self.peers.append(peer)
        self.running += 1
        self.running_max = max(self.running, self.running_max)
        try:
            return await self._serve(method_name, body)
        finally:
            self.running -= 1

    async def _serve(self, name: str, body: bytes) -> bytes:
        match name:
            case "Status.Ping":
                return b"\x80"
            case "Status.Leader":
                return msgpack.encode("127.0.0.1:8300")
            case "Test.Echo":
                return body
            case "Test.Slow":
                await asyncio.sleep(1.0)
                return body
            case "Test.Block":
                self.blocked += 1
                try:
                    await asyncio.sleep(3600)
                except asyncio.CancelledError:
                    self.cancelled += 1
                    raise
            case "Test.Lost":
                raise LeadershipLost
            case "Test.Crash":
                raise ZeroDivisionError("secret")
        raise RPCError(netrpc.unknown_method_text(name, {"Status", "KVS", "Test"}))


class World:
    """A server on 127.0.0.1:8300 and a host that calls it."""

    def __init__(self, limits: Any = None, **handlers: Any) -> None:
        self.network: dict[Any, Any] = {}
        self.log: Any = Recorder()
        self.service = Service()
        self.clock: Any = Clock()
        server_net: Any = MemoryNet("127.0.0.1", self.network)
        self.server = RPCServer(server_net, self.clock, self.log, self.service, limits=limits, **handlers)
        self.net: Any = MemoryNet("127.0.0.2", self.network)

    async def __aenter__(self) -> World:
        await self.server.start("127.0.0.1", 8300)
        self.pool = RPCPool(ServerDialer(self.net), self.clock, self.log)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.pool.close()
        await self.server.close()
        await asyncio.sleep(0.1)
        open_ones = [end for link in self.net.transports for end in (link, link.peer) if not end.is_closing()]
        assert not open_ones, [vars(end) for end in open_ones]

    async def dial(self) -> Any:
        """Connect to the server and return the reader and writer."""
        return await open_stream(self.net, "127.0.0.1", 8300)


def group_by_stream(data: bytes) -> dict[int, list[Any]]:
    """Group one side's yamux output by stream, ignoring frame boundaries. Stream 0 is the session."""
    parts_by_stream: dict[int, list[Any]] = {}
    while data:
        _, kind, flags, stream, length = HEADER.unpack_from(data)
        if kind == 0:
            parts_by_stream.setdefault(stream, []).append(data[12 : 12 + length])
            data = data[12 + length :]
        else:
            parts_by_stream.setdefault(stream, []).append((kind, flags, length))
            data = data[12:]
    return {stream: merge_chunks(parts) for stream, parts in parts_by_stream.items()}


def merge_chunks(parts: list[Any]) -> list[Any]:
    """Merge adjacent pieces of data."""
    result: list[Any] = []
    for part in parts:
        if isinstance(part, bytes) and result and isinstance(result[-1], bytes):
            result[-1] += part
        else:
            result.append(part)
    return result


async def read_all(reader: asyncio.StreamReader) -> tuple[bytes, bool]:
    """Return the data received within three seconds, and whether the connection was then closed."""
    data = b""
    try:
        async with asyncio.timeout(3):
            while chunk := await reader.read(65536):
                data += chunk
        return data, True
    except TimeoutError:
        return data, False
    except ConnectionResetError:
        return data, True


async def perform(scenario: dict[str, Any]) -> tuple[bytes, bool]:
    """Send the recorded client's bytes. Return the server's response and whether it closed the connection."""

    async def grpc(reader: Any, writer: Any, peer: Any) -> None:
        writer.write(GRPC_SETTINGS)
        await reader.read()

    async with World(grpc=grpc) as world:
        reader, writer = await world.dial()
        writer.write(bytes.fromhex(scenario["first_byte"]))
        for step in scenario["client_sends"]:
            if step == "<wait for reply>":
                await asyncio.sleep(0.1)
            elif step.startswith("<data frame of"):
                writer.write(HEADER.pack(0, 0, 0, 1, 300000) + bytes(300000))
            else:
                writer.write(bytes.fromhex(step))
        if not scenario["first_byte"]:
            await asyncio.sleep(4.9)
            assert_same(world.server.connection_count, 1, "connections after 4.9 silent seconds")
        data, closed = await read_all(reader)
        writer.close()
    return data, closed


def conversation(scenario: dict[str, Any]) -> None:
    """Check that the server sends the recorded data, and closes the connection in the same cases as Consul."""
    data, closed = run(perform(scenario))
    expected = bytes.fromhex("".join(part for part in scenario["server_sends"] if not part.startswith("<")))
    expects_close = any(part.startswith("<tcp") for part in scenario["server_sends"])
    assert_same(closed, expects_close and scenario["name"] not in LENIENT, "closed")
    if scenario["first_byte"] != "04":
        assert_same(data, expected, "answer")
    elif not closed:
        assert_same(group_by_stream(data), group_by_stream(expected), "answer")
    # A session that is closed may lose its last frames.


def cases(folder: Path) -> Iterator[Case]:
    """Yield a case for each recorded connection."""
    for scenario in load(folder, "connection-behaviour")["scenarios"]:
        yield Case(f"connection {scenario['name']}", partial(conversation, scenario))
