"""Transfers snapshots to and from servers, with one request per connection (docs/internals/rpc.md, byte 5).

The caller sends a SnapshotRequest, followed by the archive for a restore, and half-closes. The server responds with a
SnapshotResponse, followed by the archive for a save. Archives are streamed, so neither side holds one in memory.

A restore must not start once its sender has left (`aio.senders`). After the half-close, only a reset can say so. Each
agent that forwards a restore therefore resets its own connection when its sender leaves.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from functools import partial

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.senders import Sender, current_sender, set_sender, while_sender_waits
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Address
from pyconsul_agent.env.socket_state import has_peer_reset, reset_on_close
from pyconsul_agent.errors import ConnectionLost, ConsulError, DecodeError, RPCError, WriteAbandoned
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.runtime.rpc.mux import close_writer
from pyconsul_agent.runtime.rpc.pool import ServerAddress
from pyconsul_agent.structs.requests import SnapshotRequest, SnapshotResponse
from pyconsul_agent.structs.snapshot import SAVE, Archive, ArchiveStream, SnapshotAnswer
from pyconsul_agent.tls.stream import TLSLayer
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.msgpack_scanner import ValueScanner
from pyconsul_agent.wire.netrpc import FirstByte

HEAD_BYTES_MAX = 64 * 1024
HEAD_TIMEOUT_S = 30.0
"""The time allowed between the first byte of a request and the end of its header."""
READ_BYTES = 64 * 1024
STALL_TIMEOUT_S = 60.0
"""How long a peer may go without sending or reading any of an archive."""
RESPONSE_TIMEOUT_S = 600.0
"""How long to wait for a response. It is long because a restore is acknowledged only after it has been applied."""
LINGER_S = 5.0
LINGER_BYTES_MAX = 64 * 1024 * 1024
"""How much of a rejected archive is read, so that its sender is likely to receive the error."""

SnapshotHandler = Callable[[SnapshotRequest, Archive], Awaitable[SnapshotAnswer]]


class SnapshotPort:
    """Serves snapshot connections, whose first byte is 5."""

    def __init__(self, handler: SnapshotHandler, log: Log) -> None:
        self._handler = handler
        self._log = log

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: Address) -> None:
        """Serve one connection, after its first byte. Raises DecodeError, without responding, for an invalid head."""
        async with timeout(HEAD_TIMEOUT_S):
            head, body_start = await _read_head(reader)
        request = msgpack.decode(SnapshotRequest, head)
        body = _read_pieces(reader, body_start)
        set_sender(partial(has_peer_reset, writer.transport))
        try:
            response = await self._handler(request, body)
        except ConsulError as error:
            self._log.error("snapshot request failed", peer=f"{peer[0]}:{peer[1]}", op=request.op, error=str(error))
            await _write(writer, msgpack.encode(SnapshotResponse(error=str(error))))
            await _linger(reader, writer)
            return
        finally:
            await body.aclose()
        try:
            await _write(writer, msgpack.encode(response.response))
            async for chunk in response.archive:
                await _write(writer, chunk)
        except (ConsulError, TimeoutError) as error:
            # It is too late to send an error. Abort, so that the receiver cannot mistake this for the end of the
            # archive.
            reason = str(error) or "the receiver has stopped reading"
            self._log.error("failed to send snapshot", peer=f"{peer[0]}:{peer[1]}", error=reason)
            writer.transport.abort()
        finally:
            await response.archive.aclose()


async def call(
    dialer: ServerDialer, log: Log, server: ServerAddress, request: SnapshotRequest, archive: Archive
) -> SnapshotAnswer:
    """Send a snapshot request to one server. `archive` is sent only for a restore.

    Raises NetError, or RPCError with the server's own text.
    """
    reader, writer = await dialer.open(FirstByte.SNAPSHOT, server.host, server.port, datacenter=server.datacenter)
    tasks = TaskOwner(log)
    failures: list[ConsulError] = []
    handed_over = False
    try:
        if request.op != SAVE:
            reset_on_close(writer.transport)
        send_task = tasks.start_task(
            _send(writer, request, archive, current_sender(), failures), f"snapshot to {server}"
        )
        async with while_sender_waits():
            head, body_start = await _read_response(reader, send_task, failures)
        response = msgpack.decode(SnapshotResponse, head)
        if response.error:
            raise RPCError(response.error)
        handed_over = True

        async def close() -> None:
            await tasks.close()
            await close_writer(writer)

        return SnapshotAnswer(response, ArchiveStream(_read_pieces(reader, body_start), close))
    except WriteAbandoned:
        raise RPCError("the client has closed its connection, so a restore that has not begun is dropped") from None
    except DecodeError as error:
        raise RPCError(f"failed to decode response: {error}") from error
    except OSError as error:
        raise ConnectionLost(str(error)) from error
    except TimeoutError:
        raise RPCError("failed to decode response: i/o timeout") from None
    finally:
        if not handed_over:
            writer.transport.abort()
            await tasks.close()
            await close_writer(writer)


async def _send(
    writer: asyncio.StreamWriter,
    request: SnapshotRequest,
    archive: Archive,
    sender: Sender | None,
    failures: list[ConsulError],
) -> None:
    head = msgpack.encode(request)
    if request.op == SAVE and isinstance(writer.transport, TLSLayer):
        # In TLS, a half-close is data, and Consul reads no more once it has the head. If the half-close arrived later,
        # Consul would close a socket with unread data. That resets the connection, and drops the end of the archive.
        writer.transport.write_with_eof(head)
        return
    writer.write(head)
    try:
        if request.op != SAVE:
            async for chunk in archive:
                await _write(writer, chunk)
            if sender is not None and sender.has_hung_up():
                raise WriteAbandoned
        if writer.can_write_eof():
            writer.write_eof()
    except ConnectionLost:
        # A server that rejects the request closes its side. Its error can still be read.
        return
    except TimeoutError:
        failures.append(RPCError("failed to copy snapshot in: i/o timeout"))
    except ConsulError as error:
        failures.append(error)


async def _read_response(
    reader: asyncio.StreamReader, send_task: asyncio.Task[None], failures: list[ConsulError]
) -> tuple[bytes, bytes]:
    """Read the head of the response, which may arrive before sending is done. Raises any error from sending."""
    head_task = asyncio.ensure_future(_read_head(reader))
    try:
        await asyncio.wait({head_task, send_task}, return_when=asyncio.FIRST_COMPLETED)
        if failures:
            raise failures[0]
        async with timeout(RESPONSE_TIMEOUT_S):
            return await head_task
    except ConnectionLost as error:
        raise RPCError(f"failed to decode response: {error}") from None
    finally:
        head_task.cancel()
        with suppress(asyncio.CancelledError, ConsulError):
            await head_task


async def _read_head(reader: asyncio.StreamReader) -> tuple[bytes, bytes]:
    """Read one msgpack value, and return it with the bytes read beyond it. Raises DecodeError or ConnectionLost."""
    buffer = bytearray()
    scanner = ValueScanner(HEAD_BYTES_MAX)
    while (end := scanner.end(buffer)) is None:
        try:
            data = await reader.read(READ_BYTES)
        except OSError as error:
            raise ConnectionLost(str(error)) from error
        if not data:
            raise ConnectionLost("EOF")
        buffer += data
    return bytes(buffer[:end]), bytes(buffer[end:])


async def _read_pieces(reader: asyncio.StreamReader, first_bytes: bytes) -> AsyncGenerator[bytes]:
    """Yield the rest of a stream, until the sender half-closes."""
    if first_bytes:
        yield first_bytes
    while True:
        try:
            async with timeout(STALL_TIMEOUT_S):
                data = await reader.read(READ_BYTES)
        except TimeoutError:
            raise RPCError("failed to read snapshot: i/o timeout") from None
        except OSError as error:
            raise ConnectionLost(str(error)) from error
        if not data:
            return
        yield data


async def _write(writer: asyncio.StreamWriter, data: bytes) -> None:
    writer.write(data)
    try:
        async with timeout(STALL_TIMEOUT_S):
            await writer.drain()
    except OSError as error:
        raise ConnectionLost(str(error)) from error


async def _linger(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Drain a caller that is still sending. Closing now would reset the connection before it reads the response."""
    if writer.can_write_eof():
        writer.write_eof()
    remaining_bytes = LINGER_BYTES_MAX
    with suppress(TimeoutError, OSError):
        async with timeout(LINGER_S):
            while remaining_bytes > 0 and (data := await reader.read(READ_BYTES)):
                remaining_bytes -= len(data)
