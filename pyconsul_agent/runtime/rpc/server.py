"""The listener of the server port (8300), which selects a connection's protocol by its first byte.

It serves net/rpc directly (0) and inside yamux (4), and passes raft (1), snapshots (5) and gRPC (8) to their handlers.
It knows nothing about methods or the cluster: a request goes to `RequestDispatcher.serve` as a name and bytes. See
docs/internals/rpc.md#connection-types.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from pyconsul_agent.aio.defects import log_failure
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.budget.large_reads import LargeReads
from pyconsul_agent.budget.peer_quotas import PeerQuotas
from pyconsul_agent.budget.uploads import Uploads
from pyconsul_agent.env.base import STREAM_BUFFER_BYTES, Address, Clock, Listener, Net, peer_address, stream_protocol
from pyconsul_agent.errors import ConnectionLost, DecodeError, UploadsOverloaded
from pyconsul_agent.runtime.rpc.accept import AcceptedConnection, Acceptor, PortProtocol
from pyconsul_agent.runtime.rpc.mux import DirectReader, MuxConnection, close_writer
from pyconsul_agent.runtime.rpc.requests import RequestDispatcher, RequestProcessor, RPCLimits
from pyconsul_agent.runtime.rpc.served_streams import ServedSession, ShortcutHandler
from pyconsul_agent.telemetry.log_limits import LimitLog
from pyconsul_agent.tls.contexts import AgentTLS
from pyconsul_agent.wire.netrpc import FirstByte

ConnectionHandler = Callable[[asyncio.StreamReader, asyncio.StreamWriter, Address], Awaitable[None]]
"""Serves one connection after its first byte and returns when it is over; the writer is closed afterwards."""

READ_BYTES = 128 * 1024


class RPCServer:
    """Accepts and serves connections until it is closed.

    The handlers for raft, snapshots and gRPC are optional. A connection for a missing handler is closed immediately,
    because clients cope better with a closed connection than with a silent one.
    """

    def __init__(
        self,
        net: Net,
        clock: Clock,
        log: Log,
        service: RequestDispatcher,
        *,
        raft_accept: ConnectionHandler | None = None,
        snapshot: ConnectionHandler | None = None,
        grpc: ConnectionHandler | None = None,
        limits: RPCLimits | None = None,
        on_accepted: Callable[[], None] = lambda: None,
        shortcut: ShortcutHandler | None = None,
        tls: AgentTLS | None = None,
        datacenter: str = "",
        anonymous_service: RequestDispatcher | None = None,
        large_reads: LargeReads | None = None,
        uploads: Uploads | None = None,
    ) -> None:
        """Create a server. `anonymous_service` serves peers with no certificate."""
        self._on_accepted = on_accepted
        self._net = net
        self._clock = clock
        self._log = log
        self._service = service
        self._shortcut = shortcut
        self._anonymous_service = anonymous_service
        self._acceptor = Acceptor(tls or AgentTLS(), log, clock, datacenter=datacenter)
        self._limits = limits or RPCLimits()
        self._handlers: dict[int, ConnectionHandler] = {
            FirstByte.CONSUL: partial(self._serve_single, service),
            FirstByte.YAMUX: self._serve_mux,
        }
        optional_handlers = ((FirstByte.RAFT, raft_accept), (FirstByte.SNAPSHOT, snapshot), (FirstByte.GRPC, grpc))
        self._handlers.update({byte: handler for byte, handler in optional_handlers if handler is not None})
        self._tasks = TaskOwner(log)
        self._caller_connections: dict[asyncio.StreamWriter, None] = {}
        """The connections that carry calls or subscriptions."""
        self._sessions: dict[MuxConnection, None] = {}
        self._listener: Listener | None = None
        self.limit_log = LimitLog(clock.monotonic, log.warn, "connection limit reached")
        self._connections = PeerQuotas(self._limits.connections_max, self._limits.connections_per_client_max)
        self._request_processor = RequestProcessor(self._limits, log, large_reads or LargeReads(), uploads or Uploads())

    @property
    def connection_count(self) -> int:
        """The number of open connections of all kinds."""
        return self._connections.total

    @property
    def local(self) -> Address:
        """The address that the listener is bound to."""
        if self._listener is None:
            raise ValueError("the server is not listening")
        return self._listener.local

    async def start(self, host: str, port: int) -> None:
        """Start listening. Raises NetError if the port cannot be bound."""
        self._listener = await self._net.listen(self._protocol, host, port)

    async def close(self) -> None:
        """Stop listening and abort every connection."""
        await self.stop_listening()
        await self._tasks.close()

    async def stop_listening(self) -> None:
        """Refuse new connections, and keep serving the open ones. Idempotent."""
        if self._listener is not None:
            await self._listener.close()

    def send_go_away(self) -> None:
        """Ask the callers to send no more calls on their open connections."""
        for session in list(self._sessions):
            session.go_away()

    def confirm_receipt(self) -> None:
        """Make `has_calls_in_transit` true until the callers have read the responses that were sent so far."""
        for session in list(self._sessions):
            session.confirm_receipt()

    @property
    def has_calls_in_transit(self) -> bool:
        """Whether calls that were sent before `send_go_away` took effect may still be on their way."""
        is_unconfirmed = any(connection.session.is_go_away_in_transit for connection in self._sessions)
        return is_unconfirmed or self._request_processor.is_receiving

    # --- connections ----------------------------------------------------------------------------------------------

    def set_connections_per_client(self, count: int) -> None:
        """Change the limit on connections from one address, on reload. 0 means no limit."""
        self._connections.per_peer_max = count

    def abort_callers(self) -> None:
        """Abort the connections that carry calls or subscriptions. Those for Raft and snapshots stay open."""
        for writer in list(self._caller_connections):
            writer.transport.abort()

    def _protocol(self) -> asyncio.BaseProtocol:
        return stream_protocol(self._on_connection, DirectReader(limit=STREAM_BUFFER_BYTES), PortProtocol)

    def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = peer_address(writer)
        if not self._connections.try_acquire(peer[0]):
            self.limit_log.record_hit(peer[0], "limits.rpc_max_conns_per_client")
            writer.transport.abort()
            return
        self._on_accepted()
        task = self._tasks.start_task(self._serve_connection(reader, writer, peer), f"rpc {peer[0]}:{peer[1]}")
        task.add_done_callback(lambda _: self._release_connection(writer, peer))

    def _release_connection(self, writer: asyncio.StreamWriter, peer: Address) -> None:
        """Release a connection. It is a callback, since a task cancelled before it starts never runs its `finally`."""
        self._connections.release(peer[0])
        if not writer.transport.is_closing():
            writer.transport.abort()

    async def _serve_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: Address
    ) -> None:
        text = f"{peer[0]}:{peer[1]}"
        try:
            connection = await self._acceptor.begin(reader, writer, text, self._limits.handshake_timeout_s)
            if connection is not None:
                writer = connection.writer
                if connection.protocol not in (FirstByte.RAFT, FirstByte.SNAPSHOT):
                    self._caller_connections[writer] = None
                await self._serve_protocol(connection, peer)
        except TimeoutError:
            self._log.debug("timed out reading a message", peer=text)
        except (asyncio.IncompleteReadError, ConnectionLost, OSError, UploadsOverloaded) as error:
            self._log.debug("RPC connection lost", peer=text, error=str(error))
        except DecodeError as error:
            self._log.error("malformed RPC message", peer=text, error=str(error))
        except Exception as error:
            log_failure(self._log, "RPC connection failed", error, peer=text)
        finally:
            self._caller_connections.pop(writer, None)
        await close_writer(writer)

    async def _serve_protocol(self, connection: AcceptedConnection, peer: Address) -> None:
        handler = self._handlers.get(connection.protocol)
        if connection.anonymous:
            handler = None if self._anonymous_service is None else partial(self._serve_single, self._anonymous_service)
        if handler is not None:
            await handler(connection.reader, connection.writer, peer)
        elif connection.protocol not in (FirstByte.RAFT, FirstByte.SNAPSHOT, FirstByte.GRPC):
            self._log.error("unrecognized RPC byte", byte=connection.protocol, peer=f"{peer[0]}:{peer[1]}")

    # --- net/rpc directly on the connection -----------------------------------------------------------------------

    async def _serve_single(
        self, service: RequestDispatcher, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: Address
    ) -> None:
        async def read() -> bytes:
            return await reader.read(READ_BYTES)

        async def write(data: bytes) -> None:
            writer.write(data)
            async with timeout(self._limits.write_timeout_s):
                await writer.drain()

        protocol = writer.transport.get_protocol()
        serve_task = asyncio.current_task()
        if not isinstance(protocol, PortProtocol) or serve_task is None or protocol.is_lost:
            return
        protocol.on_lost = serve_task.cancel
        del serve_task  # the traceback of its cancellation refers to this frame
        try:
            await self._request_processor.serve_all(service, read, write, peer)
        finally:
            protocol.on_lost = None

    # --- net/rpc in yamux streams ---------------------------------------------------------------------------------

    async def _serve_mux(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: Address) -> None:
        session = ServedSession(
            self._request_processor, self._service, self._shortcut, reader, writer, peer, self._clock
        )
        self._sessions[session.connection] = None
        try:
            await session.run()
        finally:
            del self._sessions[session.connection]
