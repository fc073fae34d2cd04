"""The TCP side of a gossip pool: one message each way per connection, bounded in number, size and time.

Connections run as tasks in the pool's group. `swim` interprets the messages; this module moves the bytes and logs
connection errors with the peer's address.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any

from pyconsul_agent.aio.defects import log_failure
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import timeout, timeout_at
from pyconsul_agent.budget.peer_quotas import PeerQuotas
from pyconsul_agent.env.base import Net, open_stream, peer_address, stream_protocol
from pyconsul_agent.errors import ConnectionLost, DecodeError, DialRefused, NetError, NetTimeout
from pyconsul_agent.primitives.bounded import BoundedCache
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.runtime.gossip.cipher import GossipEncryption
from pyconsul_agent.swim.config import PUSH_PULL_STREAMS_MAX
from pyconsul_agent.swim.effects import OpenStream
from pyconsul_agent.telemetry.net_meters import GossipMeter
from pyconsul_agent.wire.gossip import Address, StreamMessage
from pyconsul_agent.wire.gossip_crypto import StreamRefused
from pyconsul_agent.wire.gossip_stream import error_reply

WRONG_KEYS_MAX = 8
WRONG_KEY_TTL_S = 70.0
"""How long a wrong key is remembered: long enough for two attempts by an agent that is trying to join."""
COMPRESS_BYTES_MIN = 12 * 1024
"""A smaller message fits in TCP's initial window, so compression would cost milliseconds and save no round trip."""
READ_BYTES = 64 * 1024
OUTGOING_STREAMS_MAX = 128
"""The maximum number of concurrent outgoing streams. Further ones fail immediately."""

Spawn = Callable[[Coroutine[Any, Any, None]], None]
"""A function that starts a task owned by the pool."""
StreamResponder = Callable[[StreamMessage, Address], bytes | None]
"""A function that returns the response to a peer's stream message, or None for no response."""


class GossipStreams:
    """Accepts and opens streams for one pool."""

    def __init__(
        self,
        net: Net,
        log: Log,
        encryption: GossipEncryption,
        *,
        timeout_s: float,
        compress: bool,
        spawn: Spawn,
        responder: StreamResponder,
        meter: GossipMeter,
    ) -> None:
        self._meter = meter
        self._net = net
        self._log = log
        self._encryption = encryption
        self._timeout_s = timeout_s
        self._compress = compress
        self._spawn = spawn
        self._responder = responder
        self._incoming_quotas = PeerQuotas(PUSH_PULL_STREAMS_MAX)
        self._incoming_writers: set[asyncio.StreamWriter] = set()
        self._is_closed = False
        self._outgoing_count = 0
        self._wrong_key_hosts = BoundedCache[str, tuple[str, float, float]](WRONG_KEYS_MAX)
        """For each host with a wrong key: the error, and the times of its first and latest consecutive rejections."""

    def wrong_keys(self, min_duration_s: float) -> dict[str, str]:
        """Return the hosts that have been using a wrong gossip key for at least `min_duration_s`, with their errors."""
        cutoff = asyncio.get_running_loop().time() - WRONG_KEY_TTL_S
        entries = sorted(self._wrong_key_hosts.items())
        return {
            host: reason
            for host, (reason, first_seen_at, last_seen_at) in entries
            if last_seen_at > cutoff and last_seen_at - first_seen_at >= min_duration_s
        }

    def forget_wrong_key(self, host: str) -> None:
        """Drop a host from `wrong_keys`, until it tries again."""
        self._wrong_key_hosts.pop(host, None)

    def _track_wrong_key(self, host: str, refusal: str) -> None:
        previous_entry = self._wrong_key_hosts.pop(host, None)
        if refusal:
            now = asyncio.get_running_loop().time()
            first_seen_at = previous_entry[1] if previous_entry and now - previous_entry[2] < WRONG_KEY_TTL_S else now
            self._wrong_key_hosts.put(host, (refusal, first_seen_at, now))

    # --- streams that peers open --------------------------------------------------------------------------------

    def protocol(self) -> asyncio.BaseProtocol:
        """Create the protocol for an incoming connection. This is the factory for `Net.listen`."""
        return stream_protocol(self._accept, asyncio.StreamReader(limit=READ_BYTES))

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = peer_address(writer)
        if self._is_closed:
            writer.transport.abort()
            return
        if not self._incoming_quotas.try_acquire(peer[0]):
            self._log.error("Too many pending push/pull requests", from_=endpoint(*peer))
            writer.transport.abort()
            return
        self._meter.tcp_accepted.add()
        self._incoming_writers.add(writer)
        self._spawn(self._serve(reader, writer, peer))

    def close(self) -> None:
        """Abort the remaining incoming streams, since a task that is cancelled before it starts closes nothing."""
        self._is_closed = True
        while self._incoming_writers:
            # Keep a reference: asyncio warns if an open writer is garbage collected.
            writer = self._incoming_writers.pop()
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: Address) -> None:
        try:
            async with timeout(self._timeout_s):
                await self._serve_one(reader, writer, peer)
        except TimeoutError:
            self._log.warn("gossip stream timed out", from_=endpoint(*peer))
        except (DecodeError, NetError, OSError) as error:
            self._log.warn("gossip stream failed", from_=endpoint(*peer), error=str(error))
        except Exception as error:  # no input from a peer may stop the pool
            log_failure(self._log, "unexpected error in a gossip stream", error, from_=endpoint(*peer))
        finally:
            self._incoming_quotas.release(peer[0])
            self._incoming_writers.discard(writer)
            await _close(writer)

    async def _serve_one(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: Address) -> None:
        first_bytes = await reader.read(READ_BYTES)
        if not first_bytes:  # a port check, such as the one by `troubleshoot`
            return
        try:
            message = await self._read(reader, opened=False, buffered=first_bytes)
        except StreamRefused as refused:
            self._track_wrong_key(peer[0], refused.reason)
            self._write(writer, error_reply(refused), opens=False)
            await writer.drain()
            raise
        self._track_wrong_key(peer[0], "")
        response = self._responder(message, peer)
        if response is not None:
            self._write(writer, response, opens=False)
            await writer.drain()

    # --- streams that we open -----------------------------------------------------------------------------------

    async def exchange(self, order: OpenStream) -> StreamMessage:
        """Connect, send the request and read the response. Raises NetError (with Go's texts) or DecodeError."""
        address = endpoint(*order.to)
        if self._outgoing_count >= OUTGOING_STREAMS_MAX:
            raise NetError("too many streams are open")
        self._outgoing_count += 1
        try:
            async with timeout_at(order.deadline):
                return await self._exchange(order, address)
        except TimeoutError as error:
            raise NetTimeout(f"read tcp {address}: i/o timeout") from error
        except OSError as error:
            raise ConnectionLost(f"read tcp {address}: {error.strerror or error}") from error
        finally:
            self._outgoing_count -= 1

    async def _exchange(self, order: OpenStream, address: str) -> StreamMessage:
        host, port = order.to
        remaining_s = max(order.deadline - asyncio.get_running_loop().time(), 0.001)
        try:
            reader, writer = await open_stream(self._net, host, port, timeout_s=remaining_s, limit=READ_BYTES)
        except DialRefused as error:
            raise DialRefused(f"dial tcp {address}: connect: connection refused") from error
        except NetTimeout as error:
            raise NetTimeout(f"dial tcp {address}: i/o timeout") from error
        self._meter.tcp_connected.add()
        try:
            self._write(writer, order.request, opens=True)
            await writer.drain()
            return await self._read(reader, opened=True)
        finally:
            await _close(writer)

    def _write(self, writer: asyncio.StreamWriter, message: bytes, *, opens: bool) -> None:
        compress = self._compress and len(message) >= COMPRESS_BYTES_MIN
        data = self._encryption.stream(message, opens=opens, compress=compress)
        self._meter.tcp_sent.add(len(data))
        writer.write(data)

    async def _read(self, reader: asyncio.StreamReader, *, opened: bool, buffered: bytes = b"") -> StreamMessage:
        parser = self._encryption.reader(opened=opened)
        while True:
            data, buffered = buffered or await reader.read(READ_BYTES), b""
            if not data:
                raise ConnectionLost("EOF")
            message = parser.feed(data)
            if message is not None:
                return message


async def _close(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with contextlib.suppress(OSError, NetError):  # the peer may have closed the connection first
        await writer.wait_closed()
