"""Serves gRPC over HTTP/2: calls with one request or a stream of them, and any number of replies.

Each method is a function that receives the request's bytes and a way to send replies. An error in a call ends that call
with a status. An error in the framing closes the connection.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Mapping

from h2.errors import ErrorCodes
from h2.events import DataReceived, Event, RequestReceived, StreamEnded, StreamReset
from h2.exceptions import ProtocolError

from pyconsul_agent.aio.defects import log_failure
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.budget.peer_quotas import PeerQuotas
from pyconsul_agent.env.base import Address, Clock
from pyconsul_agent.errors import ConnectionLost, DecodeError
from pyconsul_agent.runtime.rpc.http2 import HTTP2Connection, text_headers
from pyconsul_agent.wire import grpc
from pyconsul_agent.wire.grpc import GRPCError, MessageSplitter, Status

Send = Callable[[bytes], Awaitable[None]]
"""A function that sends complete, length-prefixed messages.

It raises ConnectionLost if the client disconnected or stopped reading.
"""
StreamMethod = Callable[[bytes, Send], Awaitable[None]]
"""A handler for a server-streaming call.

Raising GRPCError sets the call's status. The handler is cancelled if the client disconnects.
"""
Receive = Callable[[], Awaitable[bytes | None]]
"""Returns the next request, or None after the last. Raises GRPCError or ConnectionLost."""
DuplexMethod = Callable[[Mapping[str, str], Receive, Send], Awaitable[None]]
"""A handler for a bidirectional streaming call. It starts as soon as the headers arrive."""
Metadata = Mapping[str, str]
UnaryMethod = Callable[[bytes, Metadata], Awaitable[tuple[bytes, Metadata]]]
"""Takes a request and its headers, and returns the reply and its headers. A GRPCError sets the status."""

CALLS_MAX = 16_384
"""The limit on calls across all connections."""
REQUEST_BYTES_MAX = 16 * 1024
DUPLEX_REQUEST_BYTES_MAX = 512 * 1024
"""The size limit for a streamed request. It is large because Envoy lists all its extensions in a request."""
REQUEST_TIMEOUT_S = 30.0
"""The time allowed between a request's headers and the end of its body."""


class GRPCServer:
    """Serves gRPC connections, looking up methods by path."""

    def __init__(
        self,
        clock: Clock,
        log: Log,
        methods: Mapping[str, StreamMethod],
        *,
        duplex: Mapping[str, DuplexMethod] | None = None,
        unary: Mapping[str, UnaryMethod] | None = None,
        calls_max: int = CALLS_MAX,
        duplex_bytes_max: int = DUPLEX_REQUEST_BYTES_MAX,
    ) -> None:
        self.duplex_bytes_max = duplex_bytes_max
        """The request size limit once the server has sent a message. Until then, the caller may be unauthenticated."""
        self.clock = clock
        self.log = log
        self.methods = methods
        self.duplex = duplex or {}
        self.unary = unary or {}
        self.shares = PeerQuotas(calls_max)

    @property
    def calls(self) -> int:
        """The number of open calls."""
        return self.shares.total

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: Address) -> None:
        """Serve one connection, after its first byte. Raises DecodeError or ConnectionLost."""
        await _Connection(self, reader, writer, peer).run()


class _Inbox:
    """The requests of a duplex call. The peer gets credit only for what was consumed, which bounds `unread`."""

    def __init__(self, headers: Mapping[str, str]) -> None:
        self.headers = headers
        self.unread = bytearray()
        self.cutter = MessageSplitter(DUPLEX_REQUEST_BYTES_MAX)
        self.messages: deque[bytes] = deque()
        self.arrived = asyncio.Event()
        self.ended = False


class _Call:
    """The state of one incoming gRPC call."""

    def __init__(self, path: str, metadata: Metadata, timer: asyncio.TimerHandle) -> None:
        self.metadata = metadata
        self.path = path
        self.cutter = MessageSplitter(REQUEST_BYTES_MAX)
        self.messages: list[bytes] = []
        self.received = 0
        self.timer = timer
        self.task: asyncio.Task[None] | None = None
        self.response_started = False
        self.inbox: _Inbox | None = None


class _Connection:
    """One incoming HTTP/2 connection, and the calls in progress on it."""

    def __init__(
        self, server: GRPCServer, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: Address
    ) -> None:
        self._server = server
        self._peer_host = peer[0]
        self._peer = f"{peer[0]}:{peer[1]}"
        self._tasks = TaskOwner(server.log)
        self._calls: dict[int, _Call] = {}
        self._http = HTTP2Connection(reader, writer, server.clock, self._on_event, is_client=False)

    async def run(self) -> None:
        try:
            await self._http.run(lambda: bool(self._calls))
        finally:
            for call in self._calls.values():
                call.timer.cancel()
            await self._tasks.close()
            for _ in self._calls:
                self._server.shares.release(self._peer_host)
            self._calls.clear()
            await self._http.close()

    def _on_event(self, event: Event) -> None:
        match event:
            case RequestReceived(stream_id=number, headers=headers):
                self._open(number, text_headers(headers))
            case DataReceived(stream_id=number, data=data, flow_controlled_length=size):
                self._on_body(number, data, size)
            case StreamEnded(stream_id=number):
                self._on_request_end(number)
            case StreamReset(stream_id=number):
                self._release_call(number)
            case _:
                pass

    def _open(self, number: int, headers: dict[str, str]) -> None:
        path = headers.get(":path", "")
        if headers.get(":method") != "POST" or not headers.get("content-type", "").startswith("application/grpc"):
            self._respond(number, [(":status", "415")])
            return
        refusal = self._admit(path)
        if refusal is not None:
            self._refuse(number, refusal)
            return
        timer = asyncio.get_running_loop().call_later(REQUEST_TIMEOUT_S, self._on_timeout, number)
        call = self._calls[number] = _Call(path, headers if path in self._server.unary else {}, timer)
        if path in self._server.duplex:
            timer.cancel()
            call.inbox = _Inbox(headers)
            self._start_call(number, call)

    def _start_call(self, number: int, call: _Call) -> None:
        call.task = self._tasks.start_task(self._serve(number, call), f"grpc {self._peer} stream {number}")

    def _admit(self, path: str) -> GRPCError | None:
        """Count a new call, or return the error that rejects it."""
        paths = (*self._server.methods, *self._server.duplex, *self._server.unary)
        if path in paths:
            if self._server.shares.try_acquire(self._peer_host):
                return None
            self._server.log.warn("gRPC call limit reached", peer=self._peer)
            return GRPCError(Status.RESOURCE_EXHAUSTED, "too many concurrent calls")
        service, _, method = path.removeprefix("/").rpartition("/")
        if any(method_path.startswith(f"/{service}/") for method_path in paths):
            return GRPCError(Status.UNIMPLEMENTED, f"unknown method {method} for service {service}")
        return GRPCError(Status.UNIMPLEMENTED, f"unknown service {service}")

    def _on_body(self, number: int, data: bytes, size: int) -> None:
        call = self._calls.get(number)
        if call is not None and call.inbox is not None:
            call.received += size
            call.inbox.unread += data
            call.inbox.arrived.set()
            return
        if call is None or call.task is not None:
            self._http.credit(number, size)
            return
        # Flow-control credit is returned only once the request is complete, so that the connection's window bounds the
        # total size of partial requests.
        call.received += size
        try:
            call.messages += call.cutter.feed(data)
            if len(call.messages) > 1:
                raise GRPCError(Status.INTERNAL, "cardinality violation: more than one request")
        except GRPCError as error:
            self._refuse(number, error)

    def _on_request_end(self, number: int) -> None:
        call = self._calls.get(number)
        if call is not None and call.inbox is not None:
            call.inbox.ended = True
            call.inbox.arrived.set()
        if call is None or call.task is not None:
            return
        call.timer.cancel()
        self._http.credit(number, call.received)
        call.received = 0
        if len(call.messages) != 1 or call.cutter.buffered:
            self._refuse(number, GRPCError(Status.INTERNAL, "the request must be exactly one complete message"))
            return
        self._start_call(number, call)

    async def _receive(self, number: int, call: _Call, inbox: _Inbox) -> bytes | None:
        while not inbox.messages:
            if call.received:
                inbox.messages += inbox.cutter.feed(bytes(inbox.unread))
                inbox.unread.clear()
                self._http.credit(number, call.received)
                call.received = 0
                await self._http.flush()
            elif not inbox.ended:
                inbox.arrived.clear()
                await inbox.arrived.wait()
            elif inbox.cutter.buffered:
                raise GRPCError(Status.INTERNAL, "the last request is truncated")
            else:
                return None
        return inbox.messages.popleft()

    def _on_timeout(self, number: int) -> None:
        self._http.reset(number)
        self._release_call(number)
        self._tasks.start(self._flush(), "flush")

    async def _flush(self) -> None:
        try:
            await self._http.flush()
        except ConnectionLost as error:
            self._server.log.debug("gRPC connection lost", peer=self._peer, error=str(error))

    def _release_call(self, number: int) -> None:
        """Release a call and cancel its task, whichever side ended it."""
        call = self._calls.pop(number, None)
        if call is None:
            return
        self._server.shares.release(self._peer_host)
        call.timer.cancel()
        self._http.credit(number, call.received)
        if call.task is not None:
            call.task.cancel()
            call.task = None  # the traceback of its cancellation refers to the call

    # --- answers ----------------------------------------------------------------------------------------------

    async def _serve(self, number: int, call: _Call) -> None:
        headers = [(":status", "200"), ("content-type", "application/grpc")]

        async def send(data: bytes) -> None:
            if not call.response_started:
                call.response_started = True
                try:
                    self._http.h2.send_headers(number, headers)
                except ProtocolError as error:
                    raise ConnectionLost(f"stream closed: {error}") from error
                if call.inbox is not None:
                    call.inbox.cutter.bytes_max = self._server.duplex_bytes_max
            await self._http.send(number, data)

        status = int(Status.OK)
        text = ""
        try:
            if (inbox := call.inbox) is not None:
                await self._server.duplex[call.path](inbox.headers, lambda: self._receive(number, call, inbox), send)
            elif unary := self._server.unary.get(call.path):
                reply, metadata = await unary(call.messages.pop(), call.metadata)
                headers.extend(metadata.items())
                await send(grpc.encode_message(reply))
            else:
                await self._server.methods[call.path](call.messages.pop(), send)
        except GRPCError as error:
            status, text = error.status, error.text
        except DecodeError as error:
            status, text = Status.INTERNAL, f"grpc: error unmarshalling request: {error}"
        except ConnectionLost as error:
            self._server.log.debug("gRPC call lost", peer=self._peer, error=str(error))
            self._http.reset(number, ErrorCodes.CANCEL)
            await self._end_call(number)
            return
        except Exception as error:
            # A bug in one method must not fail the caller's other calls.
            log_failure(self._server.log, "gRPC call failed", error, peer=self._peer)
            status = Status.INTERNAL
            text = "internal error"
        self._finish(number, status, text, began=call.response_started)
        await self._end_call(number)

    async def _end_call(self, number: int) -> None:
        if (call := self._calls.pop(number, None)) is not None:
            self._http.credit(number, call.received)
            self._server.shares.release(self._peer_host)
        await self._flush()

    def _refuse(self, number: int, error: GRPCError) -> None:
        """Respond to a request with an error, without serving it."""
        self._finish(number, error.status, error.text, began=False)
        self._release_call(number)

    def _finish(self, number: int, status: int, text: str, *, began: bool) -> None:
        trailers = [("grpc-status", str(int(status)))]
        if text:
            trailers.append(("grpc-message", grpc.encode_status_text(text)))
        if not began:
            trailers = [(":status", "200"), ("content-type", "application/grpc"), *trailers]
        self._respond(number, trailers)

    def _respond(self, number: int, headers: list[tuple[str, str]]) -> None:
        try:
            self._http.h2.send_headers(number, headers, end_stream=True)
        except ProtocolError as error:
            self._server.log.debug("gRPC client disconnected", peer=self._peer, error=str(error))
