"""Relays bytes in both directions between a plain socket and a TLS socket, with half-close and backpressure.

The relay uses raw sockets instead of asyncio transports so that all connections in a thread can share buffers. Each
connection stores only the data that its receiver has not accepted yet. OpenSSL's memory BIOs never shrink, so they are
shared too: **every method that uses them must leave both empty**, even on failure, and must not await in between.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import threading
from collections.abc import Callable
from typing import Any

from pyconsul_agent.api.connect.contexts import ServiceContext
from pyconsul_agent.api.connect.sockets import describe
from pyconsul_agent.api.log import LOG
from pyconsul_agent.tls.stream import HANDSHAKE_EOF_MESSAGE
from pyconsul_agent.wire.spiffe import Identity

READ_BYTES = 256 * 1024
RECORD_BYTES = 16 * 1024
LINGER_S = 10.0
"""How long to keep delivering data from one side of a relay after that side has stopped receiving."""

Converted = tuple[bytes | memoryview, bool]
"""The data to send, and whether it is the end of the stream."""


class _Buffers(threading.local):
    def __init__(self) -> None:
        self.received = memoryview(bytearray(READ_BYTES))
        self.plaintext = memoryview(bytearray(READ_BYTES + 2 * RECORD_BYTES))
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()


_BUFFERS = _Buffers()


class NothingSent(ConnectionError):
    """The peer closed the connection without sending anything, as TCP health checks do."""


class TLSSession:
    """A TLS session on a socket. It acts as a client of the `expected` service, or as a server if that is None."""

    __slots__ = ("_tls", "_unsent", "sock", "unread")

    def __init__(self, sock: socket.socket, context: ServiceContext, expected: Identity | None) -> None:
        self.sock = sock
        self.unread = b""
        """Data that was received after the end of the handshake and has not been decrypted yet."""
        self._unsent = b""
        self._tls = context.wrap_for(expected, _BUFFERS.incoming, _BUFFERS.outgoing)

    async def handshake(self) -> None:
        """Perform the TLS handshake. Raises OSError."""
        loop = asyncio.get_running_loop()
        error_type: type[OSError] = NothingSent
        data = b""
        while True:
            try:
                is_done = self._step_handshake(data)
            except ssl.SSLError:
                with contextlib.suppress(OSError):  # send the TLS alert if the peer is still connected
                    self.sock.send(self._unsent)
                raise
            data, self._unsent = self._unsent, b""
            if data:
                await loop.sock_sendall(self.sock, data)
            if is_done:
                return
            try:
                data = await loop.sock_recv(self.sock, RECORD_BYTES)
            except ConnectionResetError:
                data = b""
            if not data:
                raise error_type(HANDSHAKE_EOF_MESSAGE)
            error_type = ConnectionResetError

    def _step_handshake(self, data: bytes) -> bool:
        try:
            _BUFFERS.incoming.write(self.unread + data)
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        finally:
            self.unread, self._unsent = _BUFFERS.incoming.read(), _BUFFERS.outgoing.read()
        return True

    def encrypt(self, data: memoryview) -> Converted:
        """Encrypt data into TLS records. Empty data marks the end of the stream."""
        is_last = not data
        try:
            while data:
                data = data[self._tls.write(data) :]
            if is_last:
                with contextlib.suppress(ssl.SSLWantReadError):  # the peer may go on sending
                    self._tls.unwrap()
        finally:
            records, self._unsent = self._unsent + _BUFFERS.outgoing.read(), b""
        return records, is_last

    def decrypt(self, data: memoryview) -> Converted:
        """Decrypt all complete records; OpenSSL buffers any partial record.

        The result is valid until the next call in this thread.
        """
        incoming = _BUFFERS.incoming
        plaintext = _BUFFERS.plaintext
        size = 0
        is_last = False
        tls = self._tls
        # Skip the peer check on each record, since `handshake` has already done it.
        read: Callable[..., Any] = ssl.SSLObject.read
        try:
            incoming.write(data)
            while incoming.pending and not is_last:
                count = read(tls, RECORD_BYTES, plaintext[size:])
                size += count
                is_last = count == 0
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            is_last = True
        finally:
            incoming.read()
            self._unsent += _BUFFERS.outgoing.read()
        if len(self._unsent) > RECORD_BYTES:
            raise ConnectionAbortedError("too many TLS messages after the handshake")
        return plaintext[:size], is_last


class _Direction:
    """One direction of a relay. It reads until the socket would block, pausing whenever it has unsent data.

    Draining the socket is necessary because uvloop reports a reset socket only once, however much is left to read.
    """

    __slots__ = ("_convert", "_is_last_chunk", "_next_read", "_relay", "_sink", "_source", "_unsent")

    def __init__(
        self, relay: Relay, source: socket.socket, sink: socket.socket, convert: Callable[[memoryview], Converted]
    ) -> None:
        self._relay = relay
        self._source = source
        self._sink = sink
        self._convert = convert
        self._unsent: memoryview | None = None
        self._is_last_chunk = False
        self._next_read: asyncio.Handle | None = None
        relay.loop.add_reader(source.fileno(), self._on_readable)

    def _on_readable(self) -> None:
        if self._next_read is not None:
            self._next_read.cancel()
            self._next_read = None
        if self._source.fileno() < 0:
            return
        buffer = _BUFFERS.received
        try:
            count = self._source.recv_into(buffer)
        except BlockingIOError:
            return
        except OSError as error:
            self._relay.close(error)
            return
        self.forward(buffer[:count], is_last=not count)

    def forward(self, chunk: memoryview, *, is_last: bool) -> None:
        try:
            data, is_eof = self._convert(chunk)
        except OSError as error:
            self._relay.close(error)
            return
        self._is_last_chunk = is_last or is_eof
        sent_bytes = self._send(data)
        if sent_bytes == len(data):
            self._next_read = self._relay.loop.call_soon(self._on_readable)
        elif sent_bytes is not None:
            if isinstance(data, bytes):
                self._unsent = memoryview(data)[sent_bytes:]
            else:
                self._unsent = memoryview(bytes(data[sent_bytes:]))
            self._relay.loop.remove_reader(self._source.fileno())
            self._relay.loop.add_writer(self._sink.fileno(), self._on_writable)

    def _on_writable(self) -> None:
        assert self._unsent is not None
        if (sent_bytes := self._send(self._unsent)) is None:
            return
        self._unsent = self._unsent[sent_bytes:] or None
        if self._unsent is None:
            self._relay.loop.remove_writer(self._sink.fileno())
            self._relay.loop.add_reader(self._source.fileno(), self._on_readable)

    def _send(self, data: bytes | memoryview) -> int | None:
        """Send data and return the number of bytes sent, or None if this direction has finished."""
        failure = None
        try:
            sent_bytes = self._sink.send(data) if data else 0
            if not self._is_last_chunk or sent_bytes < len(data):
                return sent_bytes
            self._sink.shutdown(socket.SHUT_WR)
        except BlockingIOError:
            return 0
        except OSError as error:
            failure = error
        self._relay.loop.remove_reader(self._source.fileno())
        self._relay.loop.remove_writer(self._sink.fileno())
        self._relay.direction_ended(None if self._is_last_chunk else failure)
        return None


class Relay:
    """A two-way relay. It owns both sockets once started, and calls `closed` when it has closed them."""

    __slots__ = ("_closed", "_is_half_closed", "_linger_timer", "_plain_socket", "_tls_session", "loop")

    def __init__(self, plain_socket: socket.socket, tls_session: TLSSession, closed: Callable[[Relay], None]) -> None:
        self.loop = asyncio.get_running_loop()
        self._plain_socket = plain_socket
        self._tls_session = tls_session
        self._closed = closed
        self._is_half_closed = False
        self._linger_timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start relaying, beginning with any data that arrived with the end of the handshake."""
        plain_socket = self._plain_socket
        session = self._tls_session
        unread_data, session.unread = session.unread, b""
        _Direction(self, plain_socket, session.sock, session.encrypt)
        _Direction(self, session.sock, plain_socket, session.decrypt).forward(memoryview(unread_data), is_last=False)

    def direction_ended(self, error: OSError | None) -> None:
        """Record that one direction has finished. `error` is the send failure that caused this, if any."""
        if self._is_half_closed:
            self.close(error)
        elif error is not None:
            self._linger_timer = self.loop.call_later(LINGER_S, self.close, error)
        self._is_half_closed = True

    def close(self, error: OSError | None = None) -> None:
        """Close both connections immediately."""
        if error is not None:
            (LOG.warning if isinstance(error, ssl.SSLError) else LOG.debug)("connection failed: %s", describe(error))
        if self._linger_timer is not None:
            self._linger_timer.cancel()
        for sock in (self._plain_socket, self._tls_session.sock):
            self.loop.remove_reader(sock.fileno())
            self.loop.remove_writer(sock.fileno())
            sock.close()
        self._closed(self)
