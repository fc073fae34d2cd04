"""Incoming Raft connections: passes requests to the core, and sends the responses in the same order.

A peer may pipeline requests. They reach the core while earlier ones wait for the disk, so one fsync covers many. A
snapshot is written to storage before its request reaches the core. Its bytes are read even if they cannot be stored,
because the sender would not understand a response in the middle of the stream.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from pyconsul_agent.env.log import Log
from pyconsul_agent.env.tasks import run_until_first_done
from pyconsul_agent.env.timeouts import timeout
from pyconsul_agent.errors import ConnectionLost, DecodeError, StorageError
from pyconsul_agent.raft.types import Reply
from pyconsul_agent.record import MutableRecord
from pyconsul_agent.runtime.raft.peers import (
    CONNECTION_ERRORS,
    READ_BYTES,
    Peers,
    close_writer,
    describe_error,
    read_some,
)
from pyconsul_agent.runtime.raft.snapshot_files import SnapshotSink
from pyconsul_agent.structs.raft import (
    AppendEntriesRequest,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RaftRequest,
    RequestPreVoteRequest,
    RequestVoteRequest,
    Server,
    SnapshotMeta,
)
from pyconsul_agent.wire.raft import RequestDecoder, decode_configuration, decode_peers, encode_reply

MESSAGE_TIMEOUT_S = 30.0
"""The time allowed to receive a message after its first byte, and the longest that a snapshot may stall."""
WRITE_TIMEOUT_S = 30.0
PENDING_REPLIES_MAX = 256
"""The number of pending requests at which reading from a connection pauses."""
SNAPSHOTS_MAX = 2
"""The maximum number of snapshots received concurrently.

More than one is allowed so that a new leader's transfer need not wait for a dead leader's to time out.
"""

Submit = Callable[[RaftRequest, SnapshotSink | None], "asyncio.Future[Reply]"]
"""Passes a request to the core and returns a future for its Reply. The driver takes ownership of the sink."""


class _Peer(MutableRecord):
    """The remote end of a connection. `server` is set once a request identifies it."""

    text: str
    server: Server | None = None


class OpenRequests:
    """Requests that the core has received but not yet responded to."""

    def __init__(self) -> None:
        self._futures: dict[int, asyncio.Future[Reply]] = {}
        self._last_token = 0

    def open(self) -> tuple[int, asyncio.Future[Reply]]:
        """Return a token for a new request, and a future for its Reply."""
        self._last_token += 1
        token = self._last_token
        future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._futures[token] = future
        # Remove the entry even if the future is cancelled, so that a closed connection leaks nothing.
        future.add_done_callback(lambda _: self._futures.pop(token, None))
        return token, future

    def answer(self, reply: Reply) -> None:
        """Deliver the core's response, or drop it if its caller has gone."""
        future = self._futures.pop(reply.token, None)
        if future is not None and not future.done():
            future.set_result(reply)


class IncomingConnections:
    """Serves the connections that peers opened."""

    def __init__(
        self,
        *,
        submit: Submit,
        identify: Callable[[bytes, bytes], Server | None],
        receive_snapshot: Callable[[SnapshotMeta], SnapshotSink],
        peers: Peers,
        log: Log,
    ) -> None:
        self._submit = submit
        self._identify = identify
        self._receive_snapshot = receive_snapshot
        self._peers = peers
        self._log = log
        self._snapshots = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer_text: str) -> None:
        """Serve requests until the connection closes. The caller has read the mode byte."""
        peer = _Peer(peer_text)
        replies: asyncio.Queue[asyncio.Future[Reply]] = asyncio.Queue(PENDING_REPLIES_MAX)
        try:
            await run_until_first_done(self._read(reader, peer, replies), _write(writer, replies))
        except CONNECTION_ERRORS as error:
            level = self._log.debug if isinstance(error, ConnectionLost | OSError) else self._log.warn
            level("incoming raft connection ended", peer=peer.text, error=describe_error(error))
        finally:
            await close_writer(writer)
            if peer.server is not None:
                self._peers.on_disconnected(peer.server)

    async def _read(
        self, reader: asyncio.StreamReader, peer: _Peer, replies: asyncio.Queue[asyncio.Future[Reply]]
    ) -> None:
        decoder = RequestDecoder()
        while True:
            request = await _next_request(reader, decoder)
            self._identify_peer(peer, request)
            if isinstance(request, InstallSnapshotRequest):
                await replies.put(await self._handle_snapshot(reader, decoder, request))
            else:
                await replies.put(self._submit(request, None))

    def _identify_peer(self, peer: _Peer, request: RaftRequest) -> None:
        if peer.server is not None:
            return
        address = request.addr or b""
        if isinstance(request, AppendEntriesRequest | InstallSnapshotRequest):
            address = address or request.leader or b""
        elif isinstance(request, RequestVoteRequest):
            address = address or request.candidate or b""
        peer.server = self._identify(request.id or b"", address)
        if peer.server is not None:
            self._peers.on_connected(peer.server.id)

    # -- snapshots ------------------------------------------------------------------------------------------------

    async def _handle_snapshot(
        self, reader: asyncio.StreamReader, decoder: RequestDecoder, request: InstallSnapshotRequest
    ) -> asyncio.Future[Reply]:
        sink: SnapshotSink | None = None
        error = ""
        was_submitted = False
        self._snapshots += 1
        try:
            if self._snapshots > SNAPSHOTS_MAX:
                error = "too many concurrent snapshot transfers"
            else:
                sink = self._receive_snapshot(_snapshot_meta(request))
            remaining_bytes = request.size
            while remaining_bytes:
                chunk = decoder.take(remaining_bytes)
                if not chunk:
                    async with timeout(MESSAGE_TIMEOUT_S):
                        chunk = await reader.read(min(remaining_bytes, READ_BYTES))
                if not chunk:
                    raise ConnectionLost("short read")
                remaining_bytes -= len(chunk)
                if sink is not None and not error:
                    error = await self._write_chunk(sink, chunk)
            if sink is not None and not error:
                await sink.finish()
                was_submitted = True
                return self._submit(request, sink)
        except StorageError as failure:
            error = str(failure)
        finally:
            self._snapshots -= 1
            if sink is not None and not was_submitted:
                await sink.abort()
        self._log.error("cannot receive a snapshot", index=request.last_log_index, size=request.size, error=error)
        error_reply: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        error_reply.set_result(Reply(0, InstallSnapshotResponse(), error))
        return error_reply

    async def _write_chunk(self, sink: SnapshotSink, chunk: bytes) -> str:
        try:
            await sink.write(chunk)
        except StorageError as error:
            return str(error)
        return ""


def request_kind(request: RaftRequest) -> str:
    """Return the request's name in metrics, or "" if it is not measured."""
    if isinstance(request, AppendEntriesRequest):
        return "appendEntries" if request.entries or request.prev_log_entry else "processHeartbeat"
    if isinstance(request, InstallSnapshotRequest):
        return "installSnapshot"
    return "requestVote" if isinstance(request, RequestVoteRequest | RequestPreVoteRequest) else ""


async def _write(writer: asyncio.StreamWriter, replies: asyncio.Queue[asyncio.Future[Reply]]) -> None:
    while True:
        reply = await (await replies.get())
        writer.write(encode_reply(reply.error, reply.message))
        if writer.transport.get_write_buffer_size():
            async with timeout(WRITE_TIMEOUT_S):
                await writer.drain()


async def _next_request(reader: asyncio.StreamReader, decoder: RequestDecoder) -> RaftRequest:
    """Read the next request. The timeout starts only when its first byte has arrived."""
    if (request := decoder.next()) is not None:
        return request
    if not decoder.pending:
        decoder.feed(await read_some(reader))
        if (request := decoder.next()) is not None:
            return request
    async with timeout(MESSAGE_TIMEOUT_S):
        while (request := decoder.next()) is None:
            decoder.feed(await read_some(reader))
    return request


def _snapshot_meta(request: InstallSnapshotRequest) -> SnapshotMeta:
    """Return the metadata of the snapshot to be received. Version 0 has only a peer list. Raises DecodeError."""
    if request.snapshot_version == 0 or not request.configuration:
        if request.snapshot_version > 0 and not request.peers:
            raise DecodeError("the snapshot has no raft configuration")
        configuration, index = decode_peers(request.peers or b"\x90"), request.last_log_index
    else:
        configuration, index = decode_configuration(request.configuration), request.configuration_index
    return SnapshotMeta(
        index=request.last_log_index,
        term=request.last_log_term,
        configuration=configuration,
        configuration_index=index,
        size=request.size,
    )
