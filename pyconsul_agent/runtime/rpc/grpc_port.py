"""Listeners that speak nothing but gRPC, in clear or over TLS. HTTP/2 is not loaded before the first connection."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import TYPE_CHECKING

from pyconsul_agent.env.base import STREAM_BUFFER_BYTES, Clock, Listener, Net, peer_of, stream_protocol
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.peer_quotas import PeerQuotas
from pyconsul_agent.env.tasks import TaskOwner
from pyconsul_agent.env.timeouts import timeout
from pyconsul_agent.env.tls_stream import secure
from pyconsul_agent.errors import ConnectionLost, DecodeError
from pyconsul_agent.runtime.rpc.mux import BUFFERED_BYTES_MAX
from pyconsul_agent.telemetry.log_limits import ThrottledLog

if TYPE_CHECKING:
    from pyconsul_agent.runtime.rpc.grpc_server import GRPCServer

CONNECTIONS_MAX = 1024
CONNECTIONS_PER_ADDRESS_MAX = 512
"""The sidecars of a host share its address, and each has a connection."""
HANDSHAKE_TIMEOUT_S = 10.0
UNIX = "unix://"

ContextNow = Callable[[], ssl.SSLContext | None]


class GRPCPort:
    """`make_server` is called once, for the first connection."""

    def __init__(self, net: Net, clock: Clock, log: Log, make_server: Callable[[], GRPCServer]) -> None:
        self._net = net
        self._log = log
        self._throttled = ThrottledLog(clock.monotonic)
        self._make_server = make_server
        self._server: GRPCServer | None = None
        self._listeners: list[Listener] = []
        self._connections = TaskOwner(log)
        self._shares = PeerQuotas(CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS_MAX)

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """Where it listens."""
        return [listener.local for listener in self._listeners]

    async def listen(self, host: str, port: int, tls: ContextNow | None, *, mode: int, owner: tuple[int, int]) -> int:
        """On TCP, or with `mode` and `owner` on a host `unix:///path`; returns the port. Raises NetError."""

        def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            address = peer_of(writer)[0]
            if not self._shares.take(address):
                self._throttled.say(self._log.warn, "gRPC connection limit reached", peer=address)
                writer.transport.abort()
                return
            task = self._connections.start_task(self._serve(reader, writer, tls), "gRPC connection")
            task.add_done_callback(lambda _: writer.transport.abort())
            task.add_done_callback(lambda _: self._shares.release(address))

        def protocol() -> asyncio.BaseProtocol:
            return stream_protocol(connected, asyncio.StreamReader(limit=STREAM_BUFFER_BYTES))

        if host.startswith(UNIX):
            path = host.removeprefix(UNIX)
            self._listeners.append(await self._net.listen_unix(protocol, path, mode=mode, owner=owner))
            return port
        self._listeners.append(await self._net.listen(protocol, host, port))
        return self._listeners[-1].local[1]

    async def stop(self) -> None:
        """Stop listening and end every connection. Idempotent."""
        while self._listeners:
            await self._listeners.pop().close()
        await self._connections.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, tls: ContextNow | None) -> None:
        peer = peer_of(writer)
        name = f"{peer[0]}:{peer[1]}"
        try:
            if tls is not None:
                reader, writer = await _handshake(reader, writer, tls())
            self._server = self._server or self._make_server()
            await self._server.serve(reader, writer, peer)
        except (ConnectionLost, ConnectionResetError) as error:
            self._log.debug("gRPC connection lost", peer=name, error=str(error))
        except (DecodeError, OSError) as error:
            self._throttled.say(self._log.warn, "gRPC connection failed", peer=name, error=str(error) or "timeout")


async def _handshake(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, context: ssl.SSLContext | None
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    if context is None:
        raise ConnectionError("tls: no certificates configured")
    async with timeout(HANDSHAKE_TIMEOUT_S):
        hello = await reader.read(BUFFERED_BYTES_MAX)
        if not hello:
            raise ConnectionLost("EOF")
        return await secure((reader, writer), context, server_side=True, received=hello)
