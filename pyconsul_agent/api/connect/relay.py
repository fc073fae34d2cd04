"""Relays bytes both ways between a plain socket and one with TLS, with half-close and back pressure.

On sockets, not transports: all connections of a thread share their buffers, and one keeps only what its receiver has
not taken yet. That includes OpenSSL's memory BIOs, which never shrink: **every method that uses them leaves both
empty**, also when it fails, and does not wait in between.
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
from pyconsul_agent.env.tls_stream import CUT_IN_HANDSHAKE
from pyconsul_agent.wire.spiffe import Identity

READ_BYTES = 256 * 1024
RECORD_BYTES = 16 * 1024
LINGER_S = 10.0
"""When one side takes no more, what it has sent may still be delivered for so long."""

Converted = tuple[bytes | memoryview, bool]
"""What to send, and whether it is the last."""


class _Buffers(threading.local):
    def __init__(self) -> None:
        self.received = memoryview(bytearray(READ_BYTES))
        self.decrypted = memoryview(bytearray(READ_BYTES + 2 * RECORD_BYTES))
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()


_BUFFERS = _Buffers()


class NothingSent(ConnectionError):
    """The peer closed before its first byte, as TCP checks do."""


class Secured:
    """TLS on a socket: a client's that expects a service, or with None a server's."""

    __slots__ = ("_tls", "_unsent", "sock", "unread")

    def __init__(self, sock: socket.socket, context: ServiceContext, expected: Identity | None) -> None:
        self.sock = sock
        self.unread = b""
        """What has come behind the handshake."""
        self._unsent = b""
        self._tls = context.wrap_for(expected, _BUFFERS.incoming, _BUFFERS.outgoing)

    async def handshake(self) -> None:
        """Raises OSError."""
        loop = asyncio.get_running_loop()
        closed: type[OSError] = NothingSent
        data = b""
        while True:
            try:
                is_done = self._shake(data)
            except ssl.SSLError:
                with contextlib.suppress(OSError):  # the alert, if the peer is still there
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
                raise closed(CUT_IN_HANDSHAKE)
            closed = ConnectionResetError

    def _shake(self, data: bytes) -> bool:
        try:
            _BUFFERS.incoming.write(self.unread + data)
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        finally:
            self.unread, self._unsent = _BUFFERS.incoming.read(), _BUFFERS.outgoing.read()
        return True

    def encrypt(self, data: memoryview) -> Converted:
        """No data is the end."""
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
        """All complete records; OpenSSL keeps the part of one. The result is valid until the thread's next call."""
        incoming, plain, filled, is_last = _BUFFERS.incoming, _BUFFERS.decrypted, 0, False
        tls = self._tls
        read: Callable[..., Any] = ssl.SSLObject.read  # for each record; `handshake` has checked the peer
        try:
            incoming.write(data)
            while incoming.pending and not is_last:
                count = read(tls, RECORD_BYTES, plain[filled:])
                filled, is_last = filled + count, not count
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            is_last = True
        finally:
            incoming.read()
            self._unsent += _BUFFERS.outgoing.read()
        if len(self._unsent) > RECORD_BYTES:
            raise ConnectionAbortedError("too many TLS messages after the handshake")
        return plain[:filled], is_last


class _Direction:
    """Reads only while all that was read has been sent, and until the socket would block.

    uvloop reports a socket that was reset only once, however much there is left to read.
    """

    __slots__ = ("_convert", "_is_last", "_next_read", "_relay", "_sink", "_source", "_unsent")

    def __init__(
        self, relay: Relay, source: socket.socket, sink: socket.socket, convert: Callable[[memoryview], Converted]
    ) -> None:
        self._relay = relay
        self._source = source
        self._sink = sink
        self._convert = convert
        self._unsent: memoryview | None = None
        self._is_last = False
        self._next_read: asyncio.Handle | None = None
        relay.loop.add_reader(source.fileno(), self._readable)

    def _readable(self) -> None:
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

    def forward(self, received: memoryview, *, is_last: bool) -> None:
        try:
            data, ended = self._convert(received)
        except OSError as error:
            self._relay.close(error)
            return
        self._is_last = is_last or ended
        sent = self._send(data)
        if sent == len(data):
            self._next_read = self._relay.loop.call_soon(self._readable)
        elif sent is not None:
            self._unsent = memoryview(data)[sent:] if isinstance(data, bytes) else memoryview(bytes(data[sent:]))
            self._relay.loop.remove_reader(self._source.fileno())
            self._relay.loop.add_writer(self._sink.fileno(), self._writable)

    def _writable(self) -> None:
        assert self._unsent is not None
        if (sent := self._send(self._unsent)) is None:
            return
        self._unsent = self._unsent[sent:] or None
        if self._unsent is None:
            self._relay.loop.remove_writer(self._sink.fileno())
            self._relay.loop.add_reader(self._source.fileno(), self._readable)

    def _send(self, data: bytes | memoryview) -> int | None:
        """How much was taken; None when this direction has ended."""
        failure = None
        try:
            sent = self._sink.send(data) if data else 0
            if not self._is_last or sent < len(data):
                return sent
            self._sink.shutdown(socket.SHUT_WR)
        except BlockingIOError:
            return 0
        except OSError as error:
            failure = error
        self._relay.loop.remove_reader(self._source.fileno())
        self._relay.loop.remove_writer(self._sink.fileno())
        self._relay.direction_ended(None if self._is_last else failure)
        return None


class Relay:
    """Owns both sockets from `start` on, and tells `closed` of its end."""

    __slots__ = ("_closed", "_half_closed", "_linger", "_plain", "_secured", "loop")

    def __init__(self, plain: socket.socket, secured: Secured, closed: Callable[[Relay], None]) -> None:
        self.loop = asyncio.get_running_loop()
        self._plain = plain
        self._secured = secured
        self._closed = closed
        self._half_closed = False
        self._linger: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Begins with what has come together with the end of the handshake."""
        plain, secured = self._plain, self._secured
        unread, secured.unread = secured.unread, b""
        _Direction(self, plain, secured.sock, secured.encrypt)
        _Direction(self, secured.sock, plain, secured.decrypt).forward(memoryview(unread), is_last=False)

    def direction_ended(self, error: OSError | None) -> None:
        """`error` is why its receiver takes no more."""
        if self._half_closed:
            self.close(error)
        elif error is not None:
            self._linger = self.loop.call_later(LINGER_S, self.close, error)
        self._half_closed = True

    def close(self, error: OSError | None = None) -> None:
        """End both connections now."""
        if error is not None:
            (LOG.warning if isinstance(error, ssl.SSLError) else LOG.debug)("connection failed: %s", describe(error))
        if self._linger is not None:
            self._linger.cancel()
        for sock in (self._plain, self._secured.sock):
            self.loop.remove_reader(sock.fileno())
            self.loop.remove_writer(sock.fileno())
            sock.close()
        self._closed(self)
