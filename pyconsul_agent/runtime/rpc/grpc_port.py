"""Listeners that serve only gRPC, with or without TLS. HTTP/2 is imported at the first connection."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.budget.peer_quotas import PeerQuotas
from pyconsul_agent.env.base import STREAM_BUFFER_BYTES, Clock, Listener, Net, peer_address, stream_protocol
from pyconsul_agent.errors import ConnectionLost, DecodeError
from pyconsul_agent.runtime.rpc.mux import BUFFERED_BYTES_MAX
from pyconsul_agent.telemetry.log_limits import ThrottledLog
from pyconsul_agent.tls.stream import upgrade_to_tls
lazy from pyconsul_agent.runtime.rpc.grpc_server import GRPCServer

CONNECTIONS_MAX = 1024
CONNECTIONS_PER_ADDRESS_MAX = 512
"""The connection limit per client address. It is high because all sidecars on a host share one address."""
HANDSHAKE_TIMEOUT_S = 10.0
UNIX_SCHEME = "unix://"
TLS_HANDSHAKE, RECORD_HEADER_BYTES = 0x16, 5

TLSContextGetter = Callable[[], ssl.SSLContext | None]
ClientHelloRouter = Callable[[bytes], "tuple[ssl.SSLContext, GRPCServer] | None"]
"""Inspects the first TLS record, and returns another context and server if the connection is meant for them."""


class GRPCPort:
    """A gRPC port. `make_server` is called once, for the first connection."""

    def __init__(self, net: Net, clock: Clock, log: Log, make_server: Callable[[], GRPCServer]) -> None:
        self.claim: ClientHelloRouter | None = None
        self._net = net
        self._log = log
        self._throttled_log = ThrottledLog(clock.monotonic)
        self._make_server = make_server
        self._server: GRPCServer | None = None
        self._listeners: list[Listener] = []
        self._connections = TaskOwner(log)
        self._quotas = PeerQuotas(CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS_MAX)

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """The addresses that the port listens on."""
        return [listener.local for listener in self._listeners]

    async def listen(
        self, host: str, port: int, tls: TLSContextGetter | None, *, mode: int, owner: tuple[int, int]
    ) -> int:
        """Listen on TCP, or on a host `unix:///path` with `mode` and `owner`, and return the port. Raises NetError."""

        def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            address = peer_address(writer)[0]
            if not self._quotas.try_acquire(address):
                self._throttled_log.emit(self._log.warn, "gRPC connection limit reached", peer=address)
                writer.transport.abort()
                return
            task = self._connections.start_task(self._serve(reader, writer, tls), "gRPC connection")
            task.add_done_callback(lambda _: writer.transport.abort())
            task.add_done_callback(lambda _: self._quotas.release(address))

        def protocol() -> asyncio.BaseProtocol:
            return stream_protocol(connected, asyncio.StreamReader(limit=STREAM_BUFFER_BYTES))

        if host.startswith(UNIX_SCHEME):
            path = host.removeprefix(UNIX_SCHEME)
            self._listeners.append(await self._net.listen_unix(protocol, path, mode=mode, owner=owner))
            return port
        self._listeners.append(await self._net.listen(protocol, host, port))
        return self._listeners[-1].local[1]

    async def stop(self) -> None:
        """Stop listening and close all connections. Idempotent."""
        while self._listeners:
            await self._listeners.pop().close()
        await self._connections.close()

    async def _serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, tls: TLSContextGetter | None
    ) -> None:
        peer = peer_address(writer)
        name = f"{peer[0]}:{peer[1]}"
        try:
            server = None
            if tls is not None:
                async with timeout(HANDSHAKE_TIMEOUT_S):
                    client_hello = await _read_first_tls_record(reader)
                    context, server = (self.claim and self.claim(client_hello)) or (tls(), None)
                    if context is None:
                        raise ConnectionError("tls: no certificates configured")
                    reader, writer = await upgrade_to_tls(
                        (reader, writer), context, server_side=True, received=client_hello
                    )
            if server is None:
                server = self._server = self._server or self._make_server()
            await server.serve(reader, writer, peer)
        except (ConnectionLost, ConnectionResetError) as error:
            self._log.debug("gRPC connection lost", peer=name, error=str(error))
        except (DecodeError, OSError) as error:
            self._throttled_log.emit(self._log.warn, "gRPC connection failed", peer=name, error=str(error) or "timeout")


async def _read_first_tls_record(reader: asyncio.StreamReader) -> bytes:
    """Read at least the first TLS record, which contains the requested server name. Raises ConnectionLost."""
    data = b""
    while True:
        if not (part := await reader.read(BUFFERED_BYTES_MAX)):
            raise ConnectionLost("EOF")
        data += part
        if data[0] != TLS_HANDSHAKE or len(data) >= RECORD_HEADER_BYTES + int.from_bytes(data[3:RECORD_HEADER_BYTES]):
            return data
