"""Requests of net/rpc at the server port: read within limits, and answered one after another."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from pyconsul_agent.env.base import Address
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.peer_quotas import PeerQuotas
from pyconsul_agent.env.timeouts import timeout
from pyconsul_agent.errors import DecodeError, RaftError, RPCError
from pyconsul_agent.record import Record
from pyconsul_agent.wire import netrpc
from pyconsul_agent.wire.netrpc import MessageReader, RequestHeader

Read = Callable[[], Awaitable[bytes]]


class RPCService(Protocol):
    """What answers requests: `server.dispatch.Dispatcher`."""

    async def serve(self, method_name: str, body: bytes, peer: Address) -> bytes:
        """The encoded reply. Raises RPCError or RaftError, whose text is the answer."""


class RPCLimits(Record):
    """Bounds of the port. Seconds and bytes."""

    handshake_timeout_s: float = 5.0
    connections_per_client_max: int = 100
    """0 is no limit."""
    connections_max: int = 8192
    streams_per_session_max: int = 4096
    """Requests in flight on one session; further streams wait in the backlog unacknowledged."""
    streams_max: int = 65536
    """Of all sessions together; a stream above it is reset."""
    request_timeout_s: float = 30.0
    """From the first byte of a request to its last."""
    reply_stall_s: float = 60.0
    """How long a caller may leave a reply without taking a byte of it."""
    write_timeout_s: float = 30.0
    body_bytes_max: int = netrpc.BODY_BYTES_MAX
    incomplete_bytes_max: int = 512 * 1024 * 1024
    """Of all requests together that are not complete yet."""


class Requests:
    """What all connections and streams of a port share."""

    def __init__(self, limits: RPCLimits, log: Log) -> None:
        self.limits = limits
        self.log = log
        self.streams = PeerQuotas(limits.streams_max)
        self._incomplete_bytes = 0

    async def serve_all(
        self,
        service: RPCService,
        read: Read,
        write: Callable[[bytes], Awaitable[None]],
        peer: Address,
        data: bytes = b"",
    ) -> None:
        """Until the caller finishes, or with `data` until what it begins is over. Raises DecodeError, TimeoutError."""
        messages = MessageReader(RequestHeader, body_bytes_max=self.limits.body_bytes_max)
        while first := data or await read():
            messages.feed(first)
            while messages.in_message:
                header, body = messages.next() or await self._rest(messages, read)
                outcome = await self.answer(service, header.method, body, peer)
                if isinstance(outcome, bytes):
                    await write(netrpc.encode_response(header, outcome))
                else:
                    await write(netrpc.encode_error(header, str(outcome)))
            if data:
                return

    async def _rest(self, messages: MessageReader[RequestHeader], read: Read) -> tuple[RequestHeader, bytes]:
        counted = 0
        try:
            async with timeout(self.limits.request_timeout_s):
                while (request := messages.next()) is None:
                    self._incomplete_bytes += messages.buffered - counted
                    counted = messages.buffered
                    if self._incomplete_bytes > self.limits.incomplete_bytes_max:
                        raise DecodeError("too many bytes in incomplete requests")
                    data = await read()
                    if not data:
                        raise DecodeError("the caller finished in the middle of a request")
                    messages.feed(data)
        finally:
            self._incomplete_bytes -= counted
        return request

    async def answer(self, service: RPCService, method: str, body: bytes, peer: Address) -> bytes | RPCError:
        """The encoded reply, or the error that is the answer."""
        try:
            return await service.serve(method, body, peer)
        except (RPCError, RaftError) as error:
            return RPCError(str(error))
        except Exception as error:
            # The edge of a request: a fault of ours must not take the caller's other requests with it.
            cause = f"{type(error).__name__}: {error}"
            self.log.error("RPC handler failed", method=method, peer=f"{peer[0]}:{peer[1]}", error=cause)
            return RPCError(f"rpc: internal error in {method}")
