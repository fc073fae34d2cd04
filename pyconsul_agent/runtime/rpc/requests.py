"""Reads net/rpc requests on the server port, within limits, and serves them one at a time."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from pyconsul_agent.aio.defects import log_failure
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.budget.large_reads import LargeReads, Reader
from pyconsul_agent.budget.peer_quotas import PeerQuotas
from pyconsul_agent.budget.uploads import Upload, Uploads
from pyconsul_agent.env.base import Address
from pyconsul_agent.errors import DecodeError, RaftError, RPCError, UploadsOverloaded, as_rpc_error
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.methods import is_bulk_read
from pyconsul_agent.wire import netrpc
from pyconsul_agent.wire.netrpc import MessageReader, RequestHeader
from pyconsul_agent.wire.sliced import LARGE_BYTES

Read = Callable[[], Awaitable[bytes]]


class RequestDispatcher(Protocol):
    """Serves requests. Implemented by `server.calls.dispatch.Dispatcher`."""

    async def serve(self, method_name: str, body: bytes, peer: Address) -> bytes:
        """Return the encoded reply. Raises RPCError or RaftError, whose text is sent to the caller."""


class RPCLimits(Record):
    """The limits of the server port, in seconds and bytes."""

    handshake_timeout_s: float = 5.0
    connections_per_client_max: int = 100
    """The maximum number of connections from one client address. 0 means no limit."""
    connections_max: int = 8192
    streams_per_session_max: int = 4096
    """The maximum number of requests in flight on one session. Further streams wait, unacknowledged, in the backlog."""
    streams_max: int = 65536
    """The maximum number of streams across all sessions. A stream beyond the limit is reset."""
    request_timeout_s: float = 30.0
    """The time allowed between the first and last bytes of a request."""
    reply_stall_s: float = 60.0
    """How long a caller may go without reading any of its reply."""
    write_timeout_s: float = 30.0
    body_bytes_max: int = netrpc.BODY_BYTES_MAX
    incomplete_bytes_max: int = 512 * 1024 * 1024
    """The total size of all partially received requests."""


class RequestProcessor:
    """The request handling and limits that all connections and streams of a port share."""

    def __init__(self, limits: RPCLimits, log: Log, large_reads: LargeReads, uploads: Uploads) -> None:
        self.uploads = uploads
        self.large_reads = large_reads
        self.limits = limits
        self.log = log
        self.streams = PeerQuotas(limits.streams_max)
        self._incomplete_bytes = 0

    @property
    def is_receiving(self) -> bool:
        """Whether only a part of some request has arrived."""
        return self._incomplete_bytes > 0

    async def serve_all(
        self,
        service: RequestDispatcher,
        read: Read,
        write: Callable[[bytes], Awaitable[None]],
        peer: Address,
        data: bytes = b"",
    ) -> None:
        """Serve requests until the caller closes its side. Raises DecodeError or TimeoutError.

        Also raises UploadsOverloaded, after it has refused an incomplete request. Nothing more can be read then.

        If `data` is given, return as soon as the requests that begin in it have been served.
        """
        messages = MessageReader(RequestHeader, body_bytes_max=self.limits.body_bytes_max)
        while first_bytes := data or await read():
            messages.feed(first_bytes)
            while messages.is_mid_message:
                with Upload(self.uploads) as upload, Reader(self.large_reads) as reader:
                    try:
                        header, body = await self._read_request(messages, read, upload)
                    except UploadsOverloaded as error:
                        upload.resize(0)  # before the write, or all that grow in the same turn would be refused too
                        if messages.header is not None:
                            await write(netrpc.encode_error(messages.header, str(error), error.error_code))
                        raise
                    outcome = await self.answer(service, header.method, body, peer, upload)
                    del body
                    outcome = reserve_reply(reader, header.method, outcome)
                    if isinstance(outcome, bytes):
                        await write(netrpc.encode_response(header, outcome))
                    else:
                        await write(netrpc.encode_error(header, str(outcome), outcome.error_code))
                    del outcome  # the connection may now be idle for a long time
            if data:
                return

    async def _read_request(
        self, messages: MessageReader[RequestHeader], read: Read, upload: Upload
    ) -> tuple[RequestHeader, bytes]:
        if (request := messages.next()) is not None:
            return request

        def end() -> None:
            upload.resize(0)
            if not limit.expired():
                limit.reschedule(0)

        counted_bytes = 0
        try:
            async with timeout(self.limits.request_timeout_s) as limit:
                while (request := messages.next()) is None:
                    self._incomplete_bytes += messages.buffered - counted_bytes
                    counted_bytes = messages.buffered
                    if self._incomplete_bytes > self.limits.incomplete_bytes_max:
                        raise DecodeError("too many bytes in incomplete requests")
                    upload.resize(2 * counted_bytes)  # the scanner has a copy
                    upload.note_arriving(end)
                    data = await read()
                    if not data:
                        raise DecodeError("the caller closed the stream in the middle of a request")
                    messages.feed(data)
        finally:
            self._incomplete_bytes -= counted_bytes
            upload.note_arrived()
        return request

    async def answer(
        self, service: RequestDispatcher, method: str, body: bytes, peer: Address, upload: Upload | None = None
    ) -> bytes | RPCError:
        """Return the encoded reply, or the error to send instead. A large body needs an `upload`."""
        try:
            if upload is not None:
                upload.resize(len(body))
            return await service.serve(method, body, peer)
        except (RPCError, RaftError) as error:
            return as_rpc_error(error)
        except Exception as error:
            # A bug in one handler must not fail the caller's other requests.
            log_failure(self.log, "RPC handler failed", error, method=method, peer=f"{peer[0]}:{peer[1]}")
            return RPCError(f"rpc: internal error in {method}")


def reserve_reply(reader: Reader, method: str, outcome: bytes | RPCError) -> bytes | RPCError:
    """Reserve the memory of a large reply until it is sent. Return the outcome, or the error if it does not fit."""
    if isinstance(outcome, bytes) and len(outcome) > LARGE_BYTES and is_bulk_read(method):
        try:
            reader.resize(len(outcome))
        except RPCError as error:
            return as_rpc_error(error)
    return outcome
