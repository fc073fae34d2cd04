"""Makes gRPC calls to servers (first byte 8), with one HTTP/2 connection per server and one stream per call.

The caller decides which server to ask, and what to do if none offers gRPC.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

from h2.events import (
    ConnectionTerminated,
    DataReceived,
    Event,
    ResponseReceived,
    StreamEnded,
    StreamReset,
    TrailersReceived,
)
from h2.exceptions import ProtocolError

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import ConnectionLost, DecodeError, NetError
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.runtime.rpc.http2 import HTTP2Connection, text_headers
from pyconsul_agent.runtime.rpc.pool import ServerAddress
from pyconsul_agent.runtime.rpc.shared_dials import SharedDials
from pyconsul_agent.wire import grpc
from pyconsul_agent.wire.grpc import GRPCError, MessageSplitter, NotOffered, Status
from pyconsul_agent.wire.netrpc import FirstByte

GREETING_TIMEOUT_S = 10.0
QUEUED_MESSAGES_MAX = 64
"""The limit on unread replies. Beyond it, the server receives no more flow-control credit."""
CLOSE_TIMEOUT_S = 1.0

Headers = Sequence[tuple[str, str]]


class GRPCPool:
    """Connections to servers, which are opened on demand and closed when idle."""

    def __init__(self, dialer: ServerDialer, clock: Clock, log: Log) -> None:
        self._dialer = dialer
        self._clock = clock
        self._log = log
        self._connections: dict[ServerAddress, _Connection] = {}
        self._turn = asyncio.Lock()
        self._tasks = TaskOwner(log)
        self._dials = SharedDials(self._dial, self._open_connection, self._tasks)
        self._closed = False

    @property
    def connection_count(self) -> int:
        """The number of open connections."""
        return len(self._connections)

    async def call(
        self, server: ServerAddress, path: str, request: bytes, token: str = "", metadata: Headers = ()
    ) -> AsyncGenerator[bytes]:
        """Make a call, and yield its replies until the server ends it. Closing the iterator cancels the call.

        Raises GRPCError with the server's status, NotOffered, or RPCError if there is no connection.
        """
        connection = await self._connection(server)
        headers = [*metadata, *([("x-consul-token", token)] if token else [])]
        call = connection.open(path, f"server.{server.datacenter}", headers)
        try:
            await connection.send(call, grpc.encode_message(request), end=True)
            while (message := await connection.next(call)) is not None:
                yield message
        finally:
            await connection.end(call)

    async def reach(self, servers: Sequence[ServerAddress]) -> ServerAddress:
        """Return the first server once it is connected or, if it is silent, another one that is.

        Raises the first server's GRPCError or NotOffered.
        """
        server, _ = await self._connect(servers)
        return server

    def has_calls(self, server: ServerAddress) -> bool:
        """Return whether any call to this server is in progress."""
        connection = self._connections.get(server)
        return connection is not None and connection.has_calls

    def forget(self, server: ServerAddress) -> None:
        """Abort the connection to a server that left. Its calls fail."""
        connection = self._connections.pop(server, None)
        if connection is not None:
            connection.http.abort()

    async def close(self) -> None:
        """Close all connections, failing any calls in progress."""
        self._closed = True
        await self._tasks.close()
        self._connections.clear()

    async def _connection(self, server: ServerAddress) -> _Connection:
        """Return the connection to a server. Calls that start together pass here one per event loop iteration.

        That keeps the loop responsive when thousands of subscriptions move to another server.
        """
        _, connection = await self._connect([server])
        async with self._turn:
            await sleep(0)
        return connection

    def _open_connection(self, server: ServerAddress) -> _Connection | None:
        connection = self._connections.get(server)
        if connection is not None and connection.usable and connection.http.settings_received.is_set():
            return connection
        return None

    async def _connect(self, servers: Sequence[ServerAddress]) -> tuple[ServerAddress, _Connection]:
        if self._closed:
            raise GRPCError(Status.UNAVAILABLE, "connections are shut down")
        try:
            return await self._dials.connect(servers)
        except NetError as error:
            raise GRPCError(Status.UNAVAILABLE, str(error)) from error

    async def _dial(self, server: ServerAddress) -> _Connection:
        reader, writer = await self._dialer.open(FirstByte.GRPC, server.host, server.port, datacenter=server.datacenter)
        connection = _Connection(reader, writer, self._clock)
        self._connections[server] = connection
        task = self._tasks.start_task(self._run(server, connection), f"grpc {server}")
        task.add_done_callback(lambda _: connection.http.abort())
        try:
            async with timeout(GREETING_TIMEOUT_S):
                await connection.http.settings_received.wait()
        except TimeoutError:
            self.forget(server)
            raise NotOffered(f"{server} does not speak gRPC") from None
        if connection.http.closed:
            self._connections.pop(server, None)
            raise NotOffered(f"{server} does not offer gRPC")
        return connection

    async def _run(self, server: ServerAddress, connection: _Connection) -> None:
        try:
            await connection.run()
        except (ConnectionLost, DecodeError, OSError) as error:
            self._log.debug("gRPC connection lost", server=str(server), error=str(error))
        finally:
            # A new connection may have replaced this one while it was closing, and must stay in the pool.
            if self._connections.get(server) is connection:
                del self._connections[server]


class DuplexCall:
    """A bidirectional streaming call. Its methods raise GRPCError."""

    def __init__(self, connection: _Connection, call: _Call) -> None:
        self._connection = connection
        self._call = call

    async def send(self, data: bytes, *, end: bool = False) -> None:
        """Send whole messages, with their prefixes."""
        await self._connection.send(self._call, data, end=end)

    async def receive(self) -> bytes | None:
        """Return the next reply, or None after the last."""
        return await self._connection.next(self._call)


@asynccontextmanager
async def duplex_call(
    streams: tuple[asyncio.StreamReader, asyncio.StreamWriter],
    clock: Clock,
    log: Log,
    authority: str,
    path: str,
    reply_bytes_max: int,
) -> AsyncIterator[DuplexCall]:
    """Make one streaming call on a dedicated connection, and close the connection afterwards. Raises GRPCError."""
    connection = _Connection(*streams, clock)
    tasks = TaskOwner(log)

    async def read() -> None:
        try:
            await connection.run()
        except (ConnectionLost, DecodeError, OSError) as error:
            log.debug("gRPC connection lost", server=authority, error=str(error))

    tasks.start(read(), "gRPC connection")
    try:
        await connection.http.settings_received.wait()
        call = connection.open(path, authority, ())
        call.cutter.bytes_max = reply_bytes_max
        call.queued_max = 2
        yield DuplexCall(connection, call)
        # An orderly end shows the server that all its replies were read. It is not needed for anything else.
        with suppress(GRPCError, ProtocolError, TimeoutError):
            async with timeout(CLOSE_TIMEOUT_S):
                connection.http.h2.end_stream(call.number)
                await connection.flush()
                while await connection.next(call) is not None:
                    pass
    finally:
        connection.http.abort()
        await tasks.close()


class _Call:
    """The unread replies of a call, and how it ended."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.cutter = MessageSplitter()
        self.pending_messages: deque[bytes] = deque()
        self.queued_max = QUEUED_MESSAGES_MAX
        self.withheld = 0
        self.changed = asyncio.Event()
        self.over = False
        self.error: GRPCError | None = None

    def fail(self, error: GRPCError) -> None:
        if not self.over:
            self.over = True
            self.error = error
        self.changed.set()


class _Connection:
    """An HTTP/2 connection to one server, and the calls in progress on it."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, clock: Clock) -> None:
        self.http = HTTP2Connection(reader, writer, clock, self._on_event, is_client=True)
        self._calls: dict[int, _Call] = {}
        self._is_going_away = False

    @property
    def usable(self) -> bool:
        """Whether new calls may be made on this connection."""
        return not self.http.closed and not self._is_going_away

    @property
    def has_calls(self) -> bool:
        """Whether any call is in progress on this connection."""
        return bool(self._calls)

    async def run(self) -> None:
        try:
            await self.http.run(lambda: self.has_calls)
        finally:
            self._is_going_away = True
            for call in self._calls.values():
                call.fail(GRPCError(Status.UNAVAILABLE, "transport is closing"))
            await self.http.close()

    def open(self, path: str, authority: str, metadata: Headers) -> _Call:
        """Begin a call. Raises GRPCError."""
        http = self.http
        headers = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", path),
            (":authority", authority),
            ("content-type", "application/grpc"),
            ("user-agent", "grpc-python-consul"),
            ("te", "trailers"),
        ]
        if not self.usable:
            raise GRPCError(Status.UNAVAILABLE, "the server closed the connection")
        try:
            number = http.h2.get_next_available_stream_id()
            http.h2.send_headers(number, [*headers, *metadata])
        except ProtocolError as error:
            raise GRPCError(Status.UNAVAILABLE, str(error)) from error
        call = self._calls[number] = _Call(number)
        return call

    async def send(self, call: _Call, data: bytes, *, end: bool) -> None:
        """Send requests. Raises GRPCError, with the server's own status if it has ended the call."""
        try:
            await self.http.send(call.number, data, end=end)
        except ConnectionLost as error:
            raise call.error or GRPCError(Status.UNAVAILABLE, str(error)) from error

    async def next(self, call: _Call) -> bytes | None:
        """Return the next reply, or None after the last. Raises GRPCError."""
        while not call.pending_messages:
            if call.error is not None:
                raise call.error.with_traceback(None)
            if call.over:
                return None
            call.changed.clear()
            await call.changed.wait()
        message = call.pending_messages.popleft()
        if call.withheld and len(call.pending_messages) < call.queued_max:
            self.http.credit(call.number, call.withheld)
            call.withheld = 0
            await self.flush()
        return message

    async def end(self, call: _Call) -> None:
        """Release a call, and cancel it if it is still running."""
        self._calls.pop(call.number, None)
        call.error = None  # its traceback refers to the call
        if self.http.closed:
            return
        self.http.credit(call.number, call.withheld)
        if not call.over:
            self.http.reset(call.number)
        # The reading task reports a lost connection. Raising it here would replace the caller's cancellation.
        with suppress(ConnectionLost):
            await self.http.flush()

    async def flush(self) -> None:
        """Write any buffered frames. Raises GRPCError."""
        try:
            await self.http.flush()
        except ConnectionLost as error:
            raise GRPCError(Status.UNAVAILABLE, str(error)) from error

    def _on_event(self, event: Event) -> None:
        match event:
            case (
                ResponseReceived(stream_id=number, headers=headers)
                | TrailersReceived(stream_id=number, headers=headers)
            ):
                self._on_headers(number, text_headers(headers))
            case DataReceived(stream_id=number, data=data, flow_controlled_length=size):
                self._on_data(number, data, size)
            case StreamEnded(stream_id=number):
                if (call := self._calls.get(number)) is not None:
                    call.fail(GRPCError(Status.INTERNAL, "the response ended without a status"))
            case StreamReset(stream_id=number, error_code=code):
                if (call := self._calls.get(number)) is not None:
                    call.fail(GRPCError(Status.INTERNAL, f"stream terminated by RST_STREAM with error code: {code}"))
            case ConnectionTerminated():
                self._is_going_away = True
            case _:
                pass

    def _on_headers(self, number: int, headers: dict[str, str]) -> None:
        call = self._calls.get(number)
        if call is None:
            return
        if headers.get(":status", "200") != "200":
            call.fail(GRPCError(Status.UNAVAILABLE, f"unexpected HTTP status code {headers[':status']}"))
        elif "grpc-status" in headers:
            try:
                status, text = grpc.decode_status(headers)
            except DecodeError as error:
                call.fail(GRPCError(Status.INTERNAL, str(error)))
                return
            if status:
                call.fail(GRPCError(status, text))
            else:
                call.over = True
                call.changed.set()

    def _on_data(self, number: int, data: bytes, size: int) -> None:
        call = self._calls.get(number)
        if call is None:
            self.http.credit(number, size)
            return
        try:
            call.pending_messages.extend(call.cutter.feed(data))
        except GRPCError as error:
            call.fail(error)
            self.http.credit(number, size)
            self.http.reset(number)
            return
        if len(call.pending_messages) < call.queued_max:
            self.http.credit(number, size)
        else:
            call.withheld += size
        call.changed.set()
